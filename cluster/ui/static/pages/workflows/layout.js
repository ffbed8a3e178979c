/**
 * Lays out a workflow from left to right. Dagre places the boxes, and leaves lanes for the edges.
 *
 * It cannot take 100,000 steps, so many steps of one depth are a single box: a block with one small
 * cell per step, whose edges are merged. In a very deep workflow, a block has several depths.
 */

import { Graph, layout } from "../../vendor/dagre.js";

/**
 * @typedef {{names: string[], after: number[][], added_by: (number | null)[]}} Shape
 * @typedef {{steps: number[], x: number, y: number, width: number, height: number,
 *   cell: number, rows: number, parents: Set<Box>}} Box
 *   `cell` is the size of a block's cells, and 0 for the box of one step.
 * @typedef {{left: number, right: number, y: number}} Lane
 *   The level stretch of an edge within one column. An edge bends only between columns.
 */

const MAX_BOXES = 10;
/** The most boxes and lanes that dagre gets. It takes most of a second for these. */
const MAX_PLACES = 1_000;
const BOX = { width: 168, height: 32 };
const SPACING = { rankdir: "LR", ranksep: 48, nodesep: 10, edgesep: 8, marginx: 16, marginy: 16 };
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
 * @param {number[][]} depths The steps of the depths that share a column.
 * @returns {Box[]}
 */
function boxesOf(depths) {
  const steps = depths.flat();
  const unplaced = () => ({ x: 0, y: 0, parents: new Set() });
  if (depths.length === 1 && steps.length <= MAX_BOXES)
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
        if (source !== box) box.parents.add(source);
      }
    }
  });
}

/**
 * Returns the boxes, with as few depths in each column as dagre's bound allows.
 * @param {Shape} shape
 */
function groupSteps(shape) {
  const added = additions(shape);
  const depths = byDepth(shape, added);
  for (let span = Math.ceil((2 * depths.length) / MAX_PLACES) || 1; ; span *= 2) {
    const columns = Array.from({ length: Math.ceil(depths.length / span) }, (_, place) =>
      boxesOf(depths.slice(place * span, (place + 1) * span)),
    );
    const boxes = columns.flat();
    /** @type {Box[]} */
    const boxOf = new Array(shape.names.length);
    for (const box of boxes) for (const step of box.steps) boxOf[step] = box;
    connect(shape, added, boxOf);

    const columnOf = new Map(columns.flatMap((own, place) => own.map((box) => [box, place])));
    let places = boxes.length;
    for (const [box, place] of columnOf)
      for (const parent of box.parents) places += place - Number(columnOf.get(parent));
    if (places <= MAX_PLACES) return { boxes, boxOf };
  }
}

/**
 * Returns the placed boxes, the box of each step, and the lanes of each edge from left to right.
 * @param {Shape} shape
 */
export function layOut(shape) {
  const { boxes, boxOf } = groupSteps(shape);
  const idOf = (/** @type {Box} */ box) => String(box.steps[0]);
  const graph = new Graph().setGraph({ ...SPACING });
  for (const box of boxes) graph.setNode(idOf(box), { width: box.width, height: box.height });
  for (const box of boxes)
    for (const parent of box.parents) graph.setEdge(idOf(parent), idOf(box), {});
  layout(graph);

  /** Half the width of each column, by its centre. @type {Map<number, number>} */
  const halves = new Map();
  for (const box of boxes) {
    const { x, y } = graph.node(idOf(box));
    halves.set(x, Math.max(halves.get(x) ?? 0, box.width / 2));
    Object.assign(box, { x: x - box.width / 2, y: y - box.height / 2 });
  }
  /** @type {(point: {x: number, y: number}) => Lane[]} */
  const laneAt = ({ x, y }) => {
    const half = halves.get(x);
    return half ? [{ left: x - half, right: x + half, y }] : [];
  };
  const edges = graph.edges().map(({ v, w }) => {
    // Dagre's own line goes straight from point to point, which may cut the corner of a box.
    const points = [graph.node(v), ...graph.edge(v, w).points.slice(1, -1), graph.node(w)];
    const lanes = points.flatMap(laneAt);
    lanes[0].left = boxOf[Number(v)].x + boxOf[Number(v)].width;
    lanes[lanes.length - 1].right = boxOf[Number(w)].x;
    return lanes;
  });
  const { width, height } = boxes.length ? graph.graph() : { width: 0, height: 0 };
  return { boxes, boxOf, edges, width, height };
}

/**
 * Returns the SVG path of an edge.
 * @param {Lane[]} lanes
 */
export function pathOf([first, ...others]) {
  let path = `M${first.left} ${first.y}H${first.right}`;
  let from = first;
  for (const to of others) {
    const middle = (from.right + to.left) / 2;
    path += `C${middle} ${from.y} ${middle} ${to.y} ${to.left} ${to.y}H${to.right}`;
    from = to;
  }
  return path;
}
