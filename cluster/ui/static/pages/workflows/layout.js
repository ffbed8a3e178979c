/**
 * Lays out a workflow from left to right, in time linear in its steps and edges.
 *
 * A step is in the column after its deepest parent. A column of a few steps has one box for each.
 * A larger one is a single block with one small cell per step, and its edges are merged.
 */

/**
 * @typedef {{names: string[], after: number[][], added_by: (number | null)[]}} Shape
 * @typedef {{steps: number[], x: number, y: number, width: number, height: number,
 *   cell: number, rows: number, parents: Set<Box>, children: Box[]}} Box
 *   `cell` is the size of a block's cells, and 0 for the box of one step.
 */

const MAX_BOXES = 10;
const BOX = { width: 148, height: 32 };
const GAP = { x: 40, y: 10 };
const MARGIN = 16;
const BLOCK_HEIGHT = 360;
/** The space around a block's cells. Its caption is above them. */
export const BLOCK_INSET = { x: 8, top: 28, bottom: 8 };

/**
 * @param {Shape} shape
 * @param {number} step
 */
function parentsOf({ after, added_by }, step) {
  const adder = added_by[step];
  return after[step].length || adder === null ? after[step] : [adder];
}

/**
 * Returns the steps that each step added.
 * @param {Shape} shape
 */
function additions({ added_by }) {
  /** @type {Map<number, number[]>} */
  const added = new Map();
  added_by.forEach((adder, step) => {
    if (adder !== null) (added.get(adder) ?? added.set(adder, []).get(adder))?.push(step);
  });
  return added;
}

/**
 * Groups the steps by depth. The children of a step come after the steps that it added.
 * Parents precede their children, so the recursion is only as deep as additions are nested.
 * @param {Shape} shape
 * @param {Map<number, number[]>} added
 */
function byDepth(shape, added) {
  const depths = new Int32Array(shape.names.length).fill(-1);
  const ends = depths.slice();
  /** @type {(step: number) => number} */
  const depth = (step) => {
    if (depths[step] < 0) {
      const before = (/** @type {number} */ parent) =>
        parent === shape.added_by[step] ? depth(parent) : end(parent);
      depths[step] = parentsOf(shape, step).reduce(
        (most, parent) => Math.max(most, before(parent) + 1),
        0,
      );
    }
    return depths[step];
  };
  /** @type {(step: number) => number} */
  const end = (step) => {
    if (ends[step] < 0)
      ends[step] = (added.get(step) ?? []).reduce(
        (most, one) => Math.max(most, end(one)),
        depth(step),
      );
    return ends[step];
  };
  /** @type {number[][]} */
  const columns = [];
  for (const step of shape.names.keys()) {
    columns[depth(step)] ??= [];
    columns[depth(step)].push(step);
  }
  return columns;
}

/**
 * @param {number[]} steps
 * @returns {Box[]}
 */
function boxesOf(steps) {
  const unplaced = () => ({ x: 0, y: 0, parents: new Set(), children: [] });
  if (steps.length <= MAX_BOXES)
    return steps.map((step) => ({ ...unplaced(), ...BOX, steps: [step], cell: 0, rows: 1 }));
  const cell = Math.max(4, Math.min(18, Math.floor(BLOCK_HEIGHT / Math.sqrt(steps.length))));
  const across = Math.max(
    Math.floor((BOX.width - 2 * BLOCK_INSET.x) / cell),
    Math.ceil(Math.sqrt(steps.length)),
  );
  const rows = Math.min(Math.ceil(steps.length / across), Math.floor(BLOCK_HEIGHT / cell));
  const width = Math.max(Math.ceil(steps.length / rows) * cell + 2 * BLOCK_INSET.x, BOX.width);
  return [
    {
      ...unplaced(),
      steps,
      cell,
      rows,
      width,
      height: rows * cell + BLOCK_INSET.top + BLOCK_INSET.bottom,
    },
  ];
}

/**
 * @param {Shape} shape
 * @param {Map<number, number[]>} added
 * @param {Box[]} boxOf By step.
 */
function connect(shape, added, boxOf) {
  const followed = new Set(
    shape.after.flatMap((parents, step) => parents.filter((one) => one !== shape.added_by[step])),
  );
  /** @type {Map<number, Box[]>} */
  const known = new Map();
  /** The boxes at which a step ends, together with what it added. @type {(step: number) => Box[]} */
  const exits = (step) => {
    const last = known.has(step) ? undefined : added.get(step)?.filter((one) => !followed.has(one));
    if (last) known.set(step, [...new Set(last.flatMap(exits))]);
    return known.get(step) ?? [boxOf[step]];
  };
  boxOf.forEach((box, step) => {
    for (const parent of parentsOf(shape, step)) {
      for (const source of parent === shape.added_by[step] ? [boxOf[parent]] : exits(parent)) {
        if (!box.parents.has(source)) source.children.push(box);
        box.parents.add(source);
      }
    }
  });
}

/** @param {Shape} shape */
export function layOut(shape) {
  const added = additions(shape);
  const columns = byDepth(shape, added).map(boxesOf);
  /** @type {Box[]} */
  const boxOf = new Array(shape.names.length);
  for (const box of columns.flat()) for (const step of box.steps) boxOf[step] = box;
  connect(shape, added, boxOf);

  const heightOf = (/** @type {Box[]} */ boxes) =>
    boxes.reduce((sum, box) => sum + box.height + GAP.y, -GAP.y);
  const height = columns.reduce((most, boxes) => Math.max(most, heightOf(boxes)), 0) + 2 * MARGIN;
  // Ordering a column by the position of the parents avoids most crossings.
  const pull = (/** @type {Box} */ { parents }) =>
    [...parents].reduce((sum, parent) => sum + parent.y, 0) / (parents.size || 1);
  let x = MARGIN;
  for (const boxes of columns) {
    let y = (height - heightOf(boxes)) / 2;
    for (const box of boxes.sort((a, b) => pull(a) - pull(b))) {
      Object.assign(box, { x, y });
      y += box.height + GAP.y;
    }
    x += boxes[0].width + GAP.x;
  }
  return { boxes: columns.flat(), boxOf, width: x - GAP.x + MARGIN, height };
}
