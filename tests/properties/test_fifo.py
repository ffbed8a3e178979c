"""The block-based FIFO against a list."""

import weakref
from itertools import count, islice

from hypothesis import given
from hypothesis import strategies as st

from timeball.cluster.state.indexes.fifo import Fifo

counts = st.sampled_from([0, 1, 63, 64, 65, 128]) | st.integers(0, 200)


@given(st.lists(st.tuples(counts, counts)))
def test_fifo_take_many_keeps_order_and_does_not_affect_open_iterators(steps):
    fifo, model, numbers = Fifo(), [], count()
    for added, taken in steps:
        for number in islice(numbers, added):
            fifo.append(number)
            model.append(number)
        reader = iter(fifo)
        assert fifo.take_many(min(taken, len(model))) == model[:taken]
        assert list(reader) == model
        del model[:taken]
        assert (len(fifo), list(fifo)) == (len(model), model)


@given(counts, counts)
def test_fifo_keeps_no_item_that_was_taken(taken, kept):
    fifo = Fifo()
    for number in range(taken + kept):
        fifo.append({number})
    references = [weakref.ref(item) for item in fifo]
    fifo.take_many(taken)
    assert [reference() is None for reference in references] == [True] * taken + [False] * kept
