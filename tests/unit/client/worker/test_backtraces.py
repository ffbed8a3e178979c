"""The traceback that is reported with a failed attempt."""

from timeball.client.handlers.outcomes import MAX_FRAMES, backtrace_of
from timeball.client.messages import MAX_BACKTRACE


def raised(error):
    try:
        raise error
    except BaseException as caught:  # noqa: BLE001 (whatever the test raises)
        return caught


def test_exception_that_was_never_raised_has_no_traceback():
    assert backtrace_of(ValueError("new")) == ""


def test_traceback_shortens_a_long_message_and_keeps_its_frames():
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


def test_deep_recursion_traceback_keeps_the_innermost_frames():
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


def test_unprintable_error_or_invalid_utf8_does_not_prevent_the_report():
    class Broken(Exception):
        def __str__(self):
            raise RuntimeError("no words")

    assert "Broken" in backtrace_of(raised(Broken()))
    assert "?" in backtrace_of(raised(ValueError("\ud800")))
