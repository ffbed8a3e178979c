/** Merging two people's edits of nested arguments. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { dayRanges, singleDays } from "../../cluster/ui/static/lib/days.js";
import { parseVerbatim, toJson } from "../../cluster/ui/static/lib/json.js";
import { differences, merge } from "../../cluster/ui/static/lib/merge.js";

const SEEDS = 500;

/** Draws values and edits. Every key and plain value is new, so each can be found again. */
class Draw {
  constructor(seed) {
    this.state = seed;
    this.count = 0;
  }

  below(bound) {
    this.state = (Math.imul(this.state, 1_664_525) + 1_013_904_223) >>> 0;
    return Math.floor((this.state / 2 ** 32) * bound);
  }

  key() {
    return `k${this.count++}`;
  }

  plain() {
    const number = this.count++;
    const texts = [`"t${number}"`, `${number}`, `${number}.0`, `${2n ** 63n + BigInt(number)}`];
    return { id: number, text: texts[this.below(texts.length)] };
  }

  /** A list or an object has a first part that nobody edits, as a row has its id. */
  node(depth) {
    if (!depth || !this.below(3)) return this.plain();
    const parts = [{ ...this.plain(), isFixed: true }];
    for (let left = this.below(6); left > 0; left--) parts.push(this.node(depth - 1));
    const keyed = parts.map((part) => ({ ...part, key: this.key() }));
    return { id: this.count++, isList: Boolean(this.below(2)), parts: keyed };
  }
}

function textOf({ text, isList, parts }) {
  if (!parts) return text;
  if (isList) return `[${parts.map(textOf)}]`;
  return `{${parts.map((part) => `"${part.key}":${textOf(part)}`)}}`;
}

function nodesIn(node) {
  return [node, ...(node.parts ?? []).flatMap(nodesIn)];
}

/**
 * Gives each part to at most one person, who replaces or removes it, or adds a part after it.
 * Returns a function that applies the edits of some of the people.
 */
function drawEdits(draw, root) {
  const edits = new Map();
  for (const node of nodesIn(root).slice(1)) {
    const kind = ["replace", "remove", "add"][draw.below(9)];
    const isAllowed = kind === "add" || !node.isFixed;
    const part = { ...(kind === "add" ? draw.node(1) : draw.plain()), key: draw.key() };
    if (kind && isAllowed) edits.set(node.id, { kind, part, by: draw.below(2) });
  }
  // Nobody edits within what is replaced or removed: that would be a change by both.
  for (const node of nodesIn(root))
    if (["replace", "remove"].includes(edits.get(node.id)?.kind))
      for (const inner of nodesIn(node).slice(1)) edits.delete(inner.id);
  function apply(node, people) {
    const parts = node.parts?.flatMap((part) => {
      const edit = edits.get(part.id);
      if (!people.includes(edit?.by)) return [apply(part, people)];
      if (edit.kind === "add") return [apply(part, people), edit.part];
      return edit.kind === "replace" ? [{ ...edit.part, key: part.key }] : [];
    });
    return { ...node, parts };
  }
  return (...people) => parseVerbatim(textOf(apply(root, people)));
}

/** Returns a value's text with its keys and items sorted. */
function unordered(value) {
  if (Array.isArray(value)) return `[${value.map(unordered).sort()}]`;
  if (JSON.isRawJSON(value) || typeof value !== "object") return toJson(value);
  const members = Object.entries(value).map(([key, one]) => `${key}:${unordered(one)}`);
  return `{${members.sort()}}`;
}

/** Returns the keys and plain values of a value, in their order. */
function tokensOf(value) {
  return toJson(value).match(/[^[\]{},:]+/g) ?? [];
}

test("a change of only one person is never lost, and each person's order is kept", () => {
  let merges = 0;
  for (let seed = 1; seed <= SEEDS; seed++) {
    const draw = new Draw(seed);
    const parts = ["a", "b", "c"].map((key) => ({ ...draw.node(3), key }));
    const edited = drawEdits(draw, { id: -1, parts });
    const [base, mine, theirs] = [edited(), edited(0), edited(1)];
    const { value, clashes } = merge(base, mine, theirs);
    assert.equal(unordered(value), unordered(edited(0, 1)), `seed ${seed}`);
    assert.deepEqual(clashes, [], `seed ${seed}`);
    for (const side of [mine, theirs]) {
      const common = new Set(tokensOf(side)).intersection(new Set(tokensOf(value)));
      const orderIn = (one) => tokensOf(one).filter((token) => common.has(token));
      assert.deepEqual(orderIn(value), orderIn(side), `seed ${seed}`);
    }
    if (differences(base, mine).length && differences(base, theirs).length) merges++;
  }
  assert.ok(merges > SEEDS / 2, `only ${merges} seeds had edits of both`);
});

test("in lists with repeats and moves, every addition and removal of one person counts", () => {
  for (let seed = 1; seed <= SEEDS; seed++) {
    const draw = new Draw(seed);
    // One person edits the a's and the other the b's. Both move anything.
    const item = (letter) => `${letter}${draw.below(3)}`;
    const base = Array.from({ length: draw.below(10) }, () => item("ab"[draw.below(2)]));
    const [mine, theirs] = ["a", "b"].map((letter) => {
      const list = base.filter((one) => one[0] !== letter || draw.below(3));
      const insert = (items) => list.splice(draw.below(list.length + 1), 0, ...items);
      for (let left = draw.below(3); left > 0; left--) insert([item(letter)]);
      if (draw.below(2)) insert(list.splice(draw.below(list.length), 1));
      return list;
    });
    const expected = [
      ...mine.filter((one) => one[0] === "a"),
      ...theirs.filter((one) => one[0] === "b"),
    ];
    assert.deepEqual(merge(base, mine, theirs).value.toSorted(), expected.sort(), `seed ${seed}`);
  }
});

const EXAMPLES = {
  "both add the same item": ['["a"]', '["a","x"]', '["x","a"]', '["x","a"]'],
  "each changes another of equal items": ["[0,0,0]", "[1,0,0]", "[0,0,1]", "[1,0,1]"],
  "each moves another item": ["[1,2,3,4,5,6]", "[2,3,1,4,5,6]", "[1,2,3,6,4,5]", "[2,3,6,1,4,5]"],
  "one removes what the other moves": ["[1,2,3]", "[3,1,2]", "[1,2]", "[1,2]"],
  "one moves the row that the other edits": [
    '[{"id":1,"n":0},{"id":2,"n":0}]',
    '[{"id":2,"n":0},{"id":1,"n":0,"on":true}]',
    '[{"id":1,"n":5},{"id":2,"n":0}]',
    '[{"id":2,"n":0},{"id":1,"n":5,"on":true}]',
  ],
  "both begin a list": ['{"to":null}', '{"to":["a"]}', '{"to":["b"]}', '{"to":["b","a"]}'],
  "keys are named like members of every object": [
    "{}",
    '{"__proto__":1}',
    '{"constructor":2}',
    '{"constructor":2,"__proto__":1}',
  ],
  "both change a value": ['{"a":1,"b":1}', '{"a":2,"b":1}', '{"a":3,"b":3}', '{"a":2,"b":3}', "a"],
  "they remove the key that I change": ['{"a":1}', '{"a":2}', "{}", '{"a":2}', "a"],
  "I remove the key that they change": ['{"a":1}', "{}", '{"a":2}', "{}", "a"],
  "both replace an item": ['["a","b"]', '["a","x"]', '["a","y"]', '["a","y","x"]', 1],
  "I remove the item that they replace": ['["a","b"]', '["a"]', '["a","y"]', '["a","y"]', 1],
};

for (const [name, [base, mine, theirs, expected, clash]] of Object.entries(EXAMPLES)) {
  test(`merge where ${name}`, () => {
    const { value, clashes } = merge(...[base, mine, theirs].map(parseVerbatim));
    assert.equal(toJson(value), expected);
    assert.deepEqual(clashes, clash === undefined ? [] : [[clash]]);
  });
}

test("ranges divide into days and join again, except endless and invalid ones", () => {
  const others = ["2041-01-01/9999-12-31", "2042-02-30/2042-03-09", "soon"];
  const days = singleDays(["2040-02-28/2040-03-01", "2040-02-29", "2040-03-03", ...others]);
  assert.deepEqual(days, ["2040-02-28", "2040-02-29", "2040-03-01", "2040-03-03", ...others]);
  assert.deepEqual(dayRanges(days), ["2040-02-28/2040-03-01", "2040-03-03", ...others]);
});

test("differences name the items and keys, however long the list is", () => {
  const to = Array.from({ length: 10_000 }, (_, number) => `${number}@example.com`);
  const now = { to: [to.at(-1), ...to.slice(1, 5), "new", ...to.slice(5, -1)], n: "1" };
  assert.deepEqual(differences({ to, n: 1 }, now), [
    { path: ["to"], kind: "added", items: ["new"] },
    { path: ["to"], kind: "removed", items: [to[0]] },
    { path: ["to"], kind: "moved", items: [to.at(-1)] },
    { path: ["n"], kind: "replaced", was: 1, now: "1" },
  ]);
});
