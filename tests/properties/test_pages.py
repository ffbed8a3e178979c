"""`Pages` behaves like a sorted dict, and its readers return it as it was."""

import random

import pytest

from timeball.cluster.state.indexes.pages import NO_PAGE, STORED_RECORDS, Pages

KEY = 3
WIDTH = 5


def loaded(stored, has_tails):
    pages = Pages(KEY, WIDTH, has_tails)
    assert [pages.load(page) for page in stored] == [None] * len(stored)
    return pages


def stored_form(model, has_tails):
    """What a snapshot of these records must be, however the map came by them."""
    records = [model[key] for key in sorted(model)]
    parts = [records[at : at + STORED_RECORDS] for at in range(0, len(records), STORED_RECORDS)]
    return [
        (
            b"".join(head for head, _ in part),
            b"".join(len(tail).to_bytes(2, "little") for _, tail in part if has_tails),
            b"".join(tail for _, tail in part),
        )
        for part in parts
    ]


@pytest.mark.parametrize("has_tails", [False, True])
@pytest.mark.parametrize("seed", range(3))
def test_pages_agree_with_a_dict_and_readers_see_no_later_change(seed, has_tails):
    rng = random.Random(seed)
    pages = Pages(KEY, WIDTH, has_tails)
    model = {}
    readers = []
    finished = 0

    def some_bytes(count):  # from few values, so that a key often appears within other records
        return bytes(rng.choices(range(12), k=count))

    for step in range(120):
        keys = [some_bytes(KEY) for _ in range(rng.choice([1, 20, 300]))]
        if step % 40 == 39:  # as when a backlog drains
            keys = sorted(model)[: rng.randint(len(model) // 2, len(model))]
        for key in keys:
            assert pages.get(key) == model.get(key)
            if key in model or step % 40 > 30:
                assert pages.pop(key) == model.pop(key, None)
            else:
                tail = some_bytes(rng.choice([0, 3, 300]) if has_tails else 0)
                model[key] = key + some_bytes(WIDTH - KEY), tail
                pages.add(*model[key])
        start, end = sorted([some_bytes(KEY), some_bytes(KEY)])
        heads = [model[key][0] for key in sorted(model)]
        assert pages.count == len(model)
        assert pages.heads_from(start, 200) == [one for one in heads if one >= start][:200]
        assert list(pages.heads_below(end)) == [one for one in reversed(heads) if one < end]
        assert pages.count_between(start, end) == sum(start <= key < end for key in model)
        for reader, read, expected in list(readers):
            if (page := next(reader, None)) is not None:
                read += [] if page == NO_PAGE else [page]
                continue
            assert read == expected
            readers.remove((reader, read, expected))
            finished += 1
        if step % 4 == 1:
            readers.append((pages.read(), [], stored_form(model, has_tails)))
        if step % 40 == 20:
            for reader, _, _ in readers:
                reader.close()
            assert not pages.readers
            readers = []
            pages = loaded(list(pages.read()), has_tails)
    assert finished > 10


def test_a_page_that_is_cut_off_or_out_of_order_is_refused():
    page = (b"abcdeabdde", b"\1\0\0\0", b"x")
    pages = loaded([page], has_tails=True)
    assert pages.load(page) == "a page is out of order"
    assert pages.load((b"abdzz", b"\0\0", b"")) == "a page is out of order"
    for cut in ((b"", b"", b""), (b"bcdefg", b"\0\0", b""), (b"bcdef", b"", b""), (*page[:2], b"")):
        assert pages.load(cut) == "a page is cut off"
    assert pages.count == 2
