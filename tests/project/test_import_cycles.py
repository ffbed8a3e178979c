"""No modules import each other in a cycle, except inside the Raft core."""

import graphlib

import grimp

PACKAGES = ("timeball.client", "timeball.wheel", "timeball.cluster", "timeball.bench")
RAFT_CORE = "timeball.cluster.raft.core"


def test_there_is_no_import_cycle_outside_the_raft_core():
    graph = grimp.build_graph(*PACKAGES, cache_dir=None)
    graph.squash_module(RAFT_CORE)
    imports = {name: graph.find_modules_directly_imported_by(name) for name in graph.modules}
    assert len(imports) > 300
    imports[RAFT_CORE].discard(RAFT_CORE)
    graphlib.TopologicalSorter(imports).prepare()  # raises CycleError, which names the modules
