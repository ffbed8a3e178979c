"""Records `archive-1-lanes.sql`, an archive with something of everything, as SQL text.

Once its schema is released the file never changes: a new schema gets a new file.
"""

import sqlite3
import sys
import tempfile
from contextlib import closing
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[2]))

from support.archive.nodes import DAY_MS, ArchiveNodes
from support.raft_harness import virtual
from timeball.cluster.archive.storage.database import SCHEMA_VERSION
from timeball.cluster.state.schema.definitions import Options
from timeball.cluster.state.schema.operations import CancelJobs, PurgeDead


@virtual
async def record(directory):
    async with ArchiveNodes(directory) as cluster:
        await cluster.configure("mail", archive_keep_ms=30 * DAY_MS)
        await cluster.run(3, noise=4)
        options = Options(tags=("é",), task="send")
        holds = await cluster.submit(queue="mail", options=options, idempotency_key="order-1")
        await cluster.finish(holds, "Timeout", "first", final=False)
        await cluster.finish(holds, "Refused", "second")
        await cluster.apply(PurgeDead([(*(await cluster.run(1, "Purged"))[0], 0)]))
        job = await cluster.recurring()
        await cluster.trigger(job)
        await cluster.apply(CancelJobs([job]))
        await cluster.archive().caught_up()
        with closing(sqlite3.connect(cluster.file())) as db:
            lines = [*db.iterdump(), f"PRAGMA user_version = {SCHEMA_VERSION};\n"]
    path = Path(__file__).with_name(f"archive-{SCHEMA_VERSION}-lanes.sql")
    path.write_text("\n".join(lines), "utf-8")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        record(Path(temporary))
