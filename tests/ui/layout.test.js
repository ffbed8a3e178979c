/** The layout of workflow graphs. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { layOut } from "../../cluster/ui/static/pages/workflows/layout.js";

function shape(after, addedBy = {}) {
  const names = Object.keys(after);
  const places = new Map(names.map((name, place) => [name, place]));
  return {
    names,
    after: names.map((name) => after[name].map((parent) => places.get(parent))),
    added_by: names.map((name) => places.get(addedBy[name]) ?? null),
  };
}

test("a step follows everything that its parent added, at any depth", () => {
  const graph = shape(
    { split: [], reduce: ["split"], a: ["split"], b: ["a"], nested: ["b"] },
    { a: "split", b: "split", nested: "b" },
  );
  const [split, reduce, a, b, nested] = layOut(graph).boxOf;
  assert.ok(split.x < a.x && a.x < b.x && b.x < nested.x && nested.x < reduce.x);
  assert.deepEqual([...reduce.parents], [nested]);
});

test("a wide fan-out is one block with a cell for every step, and one edge on each side", () => {
  const names = Array.from({ length: 100_000 }, (_, number) => `map-${number}`);
  const mapped = Object.fromEntries(names.map((name) => [name, ["split"]]));
  const { boxes, height } = layOut(shape({ split: [], ...mapped, reduce: names }));
  const [split, block, reduce] = boxes;
  assert.equal(boxes.length, 3);
  assert.deepEqual([[...block.parents], [...reduce.parents]], [[split], [block]]);
  assert.ok(Math.floor(block.width / block.cell) * block.rows >= names.length);
  assert.ok(height < 500);
});

test("a long chain that was added by a step does not overflow the stack", () => {
  const after = { first: [], last: ["first"] };
  const addedBy = {};
  for (let number = 0; number < 20_000; number++) {
    after[`s${number}`] = [number ? `s${number - 1}` : "first"];
    addedBy[`s${number}`] = "first";
  }
  const { boxes, boxOf } = layOut(shape(after, addedBy));
  assert.equal(boxes.flatMap((box) => box.steps).length, 20_002);
  assert.equal(boxes.at(-1), boxOf[1]);
});

/** A workflow with long edges, wide levels and added steps. The seed drives a Lehmer generator. */
function randomShape(seed) {
  let state = seed * 7919;
  const below = (bound) => {
    state = (state * 48271) % 2147483647;
    return state % bound;
  };
  const after = { s0: [] };
  const addedBy = {};
  for (let step = 1, count = 2 + below(30); step < count; step++) {
    const parents = new Set(Array.from({ length: below(4) }, () => `s${below(step)}`));
    after[`s${step}`] = [...parents];
    if (below(20)) continue;
    for (let part = 11 + below(300); part > 0; part--) {
      after[`s${step}-${part}`] = [];
      addedBy[`s${step}-${part}`] = `s${step}`;
    }
  }
  return shape(after, addedBy);
}

test("in 200 random workflows, no edge passes behind a step, and each joins its two boxes", () => {
  for (let seed = 1; seed <= 200; seed++) {
    const { boxes, edges } = layOut(randomShape(seed));
    const ends = (from, to) =>
      `${from.x + from.width} ${from.y + from.height / 2} ${to.x} ${to.y + to.height / 2}`;
    assert.deepEqual(
      edges
        .map((lanes) => `${lanes[0].left} ${lanes[0].y} ${lanes.at(-1).right} ${lanes.at(-1).y}`)
        .sort(),
      boxes.flatMap((box) => [...box.parents].map((parent) => ends(parent, box))).sort(),
    );
    // A bend stays within the rectangle between the ends of two lanes.
    const covered = edges.flatMap((lanes) =>
      lanes.flatMap((lane, place) => {
        const next = lanes[place + 1] ?? { left: lane.right, y: lane.y };
        return [
          [lane.left, lane.right, lane.y, lane.y],
          [lane.right, next.left, Math.min(lane.y, next.y), Math.max(lane.y, next.y)],
        ];
      }),
    );
    for (const [left, right, top, bottom] of covered) {
      const hit = boxes.find(
        ({ x, y, width, height }) =>
          left < x + width && right > x && top < y + height + 2 && bottom > y - 2,
      );
      assert.equal(hit, undefined, `seed ${seed}`);
    }
  }
});
