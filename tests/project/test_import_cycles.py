"""No modules import each other in a cycle, even for type checking only."""

import graphlib

import grimp


def test_there_is_no_import_cycle():
    graph = grimp.build_graph("timeball", cache_dir=None)
    importer, imported = "timeball.client.tasks.app", "timeball.client.worker.hosting.embedded"
    assert graph.direct_import_exists(importer=importer, imported=imported)
    graph.remove_import(importer=importer, imported=imported)  # the exception in pyproject.toml
    imports = {name: graph.find_modules_directly_imported_by(name) for name in graph.modules}
    assert len(imports) > 300
    graphlib.TopologicalSorter(imports).prepare()  # raises CycleError, which names the modules
