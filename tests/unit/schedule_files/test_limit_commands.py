"""`timeball limits`, and named limits in the other commands, against a node in virtual time."""

import shlex

from support.commands_on_files import timeball


def run(words, code=0):
    return timeball(*shlex.split(words), "--url", "http://127.0.0.1:1", code=code)


def test_operator_sets_pauses_holds_and_clears_a_key(cluster):
    assert "rate 90000000/1m" in run("limits set tenant --max-concurrency 2 --rate 90000000/m")
    shown = run("limits set tenant --key 'a=b c' --rate 5/1s")
    assert "key a=b c state active" in shown
    assert "concurrency 2 rate 5/1s overridden rate_limit" in shown
    assert "can never fit" in run("job create --limit 'tenant*6=a=b c'", code=1)
    assert "state paused" in run("limits pause tenant --key 'a=b c'")
    job_id = run("job create --limit 'tenant*5=a=b c'").split()[1]
    cluster.advance()
    shown = run(f"job get {job_id}")
    assert "limits tenant*5=a=b c held back Key 'a=b c' of limit 'tenant' is paused" in shown
    assert "Key 'a=b c' of limit 'tenant' is paused" in run(f"execution get {job_id}")
    assert "waiting for limits 1" in run("queue show default")
    assert "tenant a=b c paused 1 0" in run("limits keys tenant")
    assert "tenant active 1 0 2" in run("limits list")
    assert "rate 90000000/1m" in run("limits clear tenant --key 'a=b c'")
    assert "held until" in run("limits hold tenant 10m")
    assert "held until" in run("limits show tenant --key other")
    assert "state active" in run("limits resume tenant")
    assert "a=b c paused" in run("limits keys tenant --overridden")
    run("limits delete tenant --yes")
    cluster.advance()
    assert "tenant undeclared 1" in run("limits list")


def test_mistakes_in_limit_commands_are_explained(cluster):
    assert "no limit is named 'tenant'" in run("limits pause tenant", code=1)
    assert "no limit is named 'tenant'" in run("limits set tenant --key a --rate 1/s", code=1)
    assert "nothing to set" in run("limits set tenant", code=2)
    assert "has no unit" in run("limits hold tenant 10", code=2)
    assert "no time zone" in run("limits hold tenant 2030-01-01T00:00:00", code=1)
    assert "tenant=acme" in run("job create --limit 'tenant*many'", code=2)
    assert "at most 1000000 for a queue" in run("queue set mail --rate 1000001/s", code=1)
    assert not list(cluster.client().limits())


def test_emergency_limit_names_the_keys_that_it_does_not_reach(cluster, caplog):
    run("limits set tenant --max-concurrency 5 --rate 100/s")
    run("limits set tenant --key acme --rate 1000/s")
    run("limits set tenant --key small --max-concurrency 1")
    assert "does not apply" not in caplog.text
    run("limits set tenant --rate 1/s")
    assert "does not apply to 1 key with its own allowance: 'acme'." in caplog.text
