/** Selects rows of a list of executions, for a bulk action on exactly those. */

import { useSelectedRows } from "../../components/selection.js";
import { can } from "../../lib/session.js";
import { eraseSelectedButton } from "../bulk/erase.js";
import { selectionControls } from "../bulk/start.js";

/** @param {Api.FoundExecution[]} rows */
export function useSelection(rows) {
  return useSelectedRows(rows, {
    idOf: (one) => one.execution_id,
    allows: (one) => can("operate", one.queue),
    controls: (chosen) => [selectionControls(chosen), eraseSelectedButton(chosen)],
  });
}
