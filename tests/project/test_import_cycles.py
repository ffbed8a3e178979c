"""No modules import each other in a cycle, even for type checking only."""

import graphlib

import grimp


def test_there_is_no_import_cycle():
    graph = grimp.build_graph("timeball", cache_dir=None)
    imports = {name: graph.find_modules_directly_imported_by(name) for name in graph.modules}
    assert len(imports) > 300
    graphlib.TopologicalSorter(imports).prepare()  # raises CycleError, which names the modules
