"""The traceback that is reported with a failed attempt."""

from __future__ import annotations

from timeball.client.handlers.outcomes import MAX_FRAMES, backtrace_of
from timeball.client.messages import MAX_BACKTRACE


def raised(error):
    try:
        raise error
    except BaseException as caught:  # noqa: BLE001 (whatever the test raises)
        return caught


def test_what_was_not_raised_has_none():
    assert backtrace_of(ValueError("new")) == ""


def test_a_long_message_is_shortened_and_the_frames_stay():
    text = backtrace_of(raised(ValueError("x" * 20_000 + " the end")))
    assert len(text) == MAX_BACKTRACE
    assert f'File "{__file__}", line' in text
    assert "ValueError: xxx" in text
    assert "x […] x" in text
    assert text.endswith("the end\n")


def test_long_causes_notes_and_members_of_a_group_keep_their_frames():
    member = raised(KeyError("k"))
    member.add_note("note\n" * 5_000)
    group = ExceptionGroup("g" * 9_000, [member, raised(OSError("line\n" * 5_000))])
    group.__cause__ = raised(ValueError("x" * 9_000))
    text = backtrace_of(raised(group))
    assert len(text) <= MAX_BACKTRACE
    assert text.count("in raised") == 4
    assert all(f"{name}: " in text for name in ("KeyError", "OSError", "ValueError"))


def test_of_a_deep_recursion_the_innermost_calls_are_told():
    def descend(depth):
        if depth == 0:
            raise ValueError("bottom")
        descend(depth - 1)

    try:
        descend(500)
    except ValueError as error:
        text = backtrace_of(error)
    assert text.count("in descend") <= MAX_FRAMES
    assert 'raise ValueError("bottom")' in text


def test_an_error_that_can_not_be_rendered_and_text_that_is_no_utf_8_do_not_hinder_the_report():
    class Broken(Exception):
        def __str__(self):
            raise RuntimeError("no words")

    assert "Broken" in backtrace_of(raised(Broken()))
    assert "?" in backtrace_of(raised(ValueError("\ud800")))
