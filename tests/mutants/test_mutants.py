"""Every mutant applies to the source, and the runner classifies outcomes correctly.

`make mutants` runs all of it; here one mutant of each kind of outcome is enough.
"""

import ast
import threading
from pathlib import Path

import pytest

from mutants.mutant import Mutant
from mutants.run import NO_TESTS, ROOT, Copy, Run, judge_all, verdict
from mutants.table import MUTANTS
from support.sim.unsafe_features import FEATURE_BUGS

QUORUM = "cluster/raft/core/election.py::quorum"
BY_NAME = {mutant.name: mutant for mutant in MUTANTS}


def test_every_mutant_still_applies_and_names_its_tests():
    problems = []
    # Sorted, so that each file is parsed once.
    for mutant in sorted((*MUTANTS, *FEATURE_BUGS), key=lambda mutant: mutant.file):
        try:
            mutant.applied_to((ROOT / mutant.file).read_text("utf-8"))
            if not mutant.node_ids(ROOT) and mutant not in FEATURE_BUGS:
                problems.append(f"{mutant.name}: it names no test")
        except (OSError, SyntaxError, ValueError) as error:
            problems.append(f"{mutant.name}: {error}")
    assert not problems, "\n".join(problems)


def test_mutant_names_are_unique():
    assert len(BY_NAME) == len(MUTANTS) > 30


def test_mutant_with_ambiguous_or_ineffective_patch_text_is_rejected():
    source = "def rule():\n    a = 1  # a\n    return a\n"
    for old, new in [("a", "b"), ("nothing of it", "b"), ("# a", "# b")]:
        with pytest.raises(ValueError, match=r"text occurs|changes nothing"):
            Mutant("m", "r.", "f.py::rule", old, new, []).applied_to(source)
    with pytest.raises(ValueError, match="names 0 tests"):
        Mutant("m", "r.", "f.py::rule", "a", "b", ["test_of_nothing"]).node_ids(ROOT)


@pytest.fixture(scope="module")
def copy(tmp_path_factory: pytest.TempPathFactory) -> Copy:
    """Shared, because the first run in a copy compiles its bytecode."""
    return Copy(tmp_path_factory.mktemp("copy"))


@pytest.mark.slow
def test_runner_distinguishes_caught_surviving_broken_and_hung_mutants(copy: Copy, tmp_path: Path):
    caught = BY_NAME["half-is-a-majority"]
    (test,) = caught.tests
    survives = Mutant("survives", "", QUORUM, "members // 2 + 1", "1 + members // 2", [test])
    breaks = survives._replace(name="breaks", old="def quorum", new="oops()\n\n\ndef quorum")
    hangs = survives._replace(name="hangs", old="return", new="while True: pass\n    return")
    copies = [copy, Copy(tmp_path)]
    outcomes = list(judge_all([caught, survives, breaks], copies, limit_s=60.0))
    outcomes.append(copies[0].judge(hangs, copies[0].mutated(hangs), limit_s=4.0))
    assert [outcome.caught for outcome in outcomes] == [True, False, False, False]
    assert outcomes[1].why == f"passed without the rule: {test}"
    assert outcomes[2].why.startswith("the patch is broken: NameError")
    assert outcomes[3].why == "did not end in time"
    source = (ROOT / caught.file).read_text("utf-8")
    assert [(copy.root / caught.file).read_text("utf-8") for copy in copies] == [source] * 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("new", "error"),
    [
        ("return voters // 2", "NameError"),
        ("return members.half", "AttributeError"),
        ("import no_such_module", "ModuleNotFoundError"),
        ("try: return voters\n    except Exception: return members // 2", "NameError"),
    ],
)
def test_patch_that_uses_a_stale_name_is_reported_as_broken_not_caught(copy: Copy, new, error):
    stale = BY_NAME["half-is-a-majority"]._replace(old="return members // 2 + 1", new=new)
    outcome = copy.judge(stale, copy.mutated(stale), limit_s=60.0)
    assert not outcome.caught
    assert outcome.why.startswith(f"the patch is broken: {error}")


@pytest.mark.slow
def test_mutant_runner_parses_sources_on_one_thread_only(
    copy: Copy, monkeypatch: pytest.MonkeyPatch
):
    threads, parse = set(), ast.parse

    def watched(*arguments, **options):
        threads.add(threading.current_thread())
        return parse(*arguments, **options)

    monkeypatch.setattr(ast, "parse", watched)
    (outcome,) = judge_all([BY_NAME["half-is-a-majority"]], [copy], limit_s=60.0)
    assert outcome.caught
    assert threads == {threading.current_thread()}


def test_timeout_counts_as_caught_only_for_mutants_that_are_expected_to_hang():
    run = Run(None, frozenset(), "")
    assert [verdict(MUTANTS[0]._replace(hangs=hangs), run)[0] for hangs in (False, True)] == [
        False,
        True,
    ]


def test_mutant_is_not_caught_when_the_run_fails_before_its_tests_start():
    caught, why = verdict(MUTANTS[0], Run(2, frozenset(MUTANTS[0].tests), "1 error"))
    assert (caught, why) == (False, "the run broke with code 2: 1 error")


def test_tier_catches_a_mutant_if_one_of_its_selected_tests_fails():
    mutant = MUTANTS[0]._replace(tests=["test_quick", "test_slow"])
    one_failed = Run(1, frozenset({"test_quick"}), "")
    assert verdict(mutant, one_failed, "quick") == (True, "test_quick")
    assert verdict(mutant, one_failed) == (False, "passed without the rule: test_slow")
    assert not verdict(mutant, Run(0, frozenset(), ""), "quick")[0]
    none_selected = verdict(mutant, Run(NO_TESTS, frozenset(), ""), "quick")
    assert none_selected == (False, "no test selected: test_quick, test_slow")


@pytest.mark.slow
def test_runner_aborts_when_tests_fail_without_any_mutation(tmp_path: Path):
    mutant = BY_NAME["half-is-a-majority"]
    copy = Copy(tmp_path)
    (copy.root / mutant.file).write_text(copy.mutated(mutant), "utf-8")
    with pytest.raises(RuntimeError, match="must pass before"):
        next(iter(judge_all([mutant], [copy], limit_s=30.0)))


@pytest.mark.slow
def test_runner_applies_a_mutant_in_one_fork_only(copy: Copy, monkeypatch: pytest.MonkeyPatch):
    mutant = BY_NAME["half-is-a-majority"]
    node_ids = mutant.node_ids(ROOT)
    monkeypatch.delattr(Copy, "test")  # no second run in a new process
    with copy.collected(node_ids):
        assert copy.test_in_fork(node_ids, 60.0).code == 0
        assert copy.judge(mutant, copy.mutated(mutant), limit_s=60.0).caught
        assert copy.test_in_fork(node_ids, 60.0, mutant.place).code == 0
