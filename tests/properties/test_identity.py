"""Identifiers against a dumb model: a regular expression."""

import re

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from timeball.cluster.wire.ids import decode_execution_id, decode_job_id, encode_execution_id

NUMBER = r"([0-9]{1,16})"
NUMBERS = st.integers(0, 10**16 - 1)
TEXTS = st.text(st.sampled_from("0123456789-+_. \u0663\x00"), max_size=40) | st.text(max_size=5)


@given(NUMBERS, NUMBERS)
def test_job_and_execution_ids_survive_encoding_and_decoding(job, nominal_ms):
    assert decode_execution_id(encode_execution_id(str(job), nominal_ms)) == (job, nominal_ms)
    assert decode_job_id(str(job)) == job


@given(TEXTS)
@example("12-34")
@example("0" * 16 + "-" + "9" * 16)
@example("0" * 17 + "-1")
@example("-1-2")
@example("1-2-3")
@example("\u0661-\u0662")
def test_malformed_job_and_execution_ids_are_rejected(text):
    execution = re.fullmatch(f"{NUMBER}-{NUMBER}", text, re.ASCII)
    if execution:
        assert decode_execution_id(text) == tuple(map(int, execution.groups()))
    else:
        with pytest.raises(ValueError, match="not an execution id"):
            decode_execution_id(text)
    if re.fullmatch(NUMBER, text, re.ASCII):
        assert decode_job_id(text) == int(text)
    else:
        with pytest.raises(ValueError, match="not a job id"):
            decode_job_id(text)
