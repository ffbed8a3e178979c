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
  assert.deepEqual([[...block.parents], block.children], [[split], [reduce]]);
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
  assert.equal(boxes.length, 20_002);
  assert.equal(boxes.at(-1), boxOf[1]);
});
