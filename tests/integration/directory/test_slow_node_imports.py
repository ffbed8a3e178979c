"""A node's first start is slow while a virus scanner reads each of its files."""

SCANNER = """
import sys, time
pauses = iter([0.5] * 30)
def scan(event, arguments):
    if event == "import" and arguments[0].startswith("timeball.cluster.raft"):
        time.sleep(next(pauses, 0))
sys.addaudithook(scan)
"""


def test_caller_waits_for_imports_that_take_longer_than_its_timeout(product):
    product.timeball("job", "create", "--timeout-ms", "10s", **product.in_node(SCANNER))
    assert product.node_starts == 1
