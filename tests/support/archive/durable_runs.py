"""Drives durable executions through the public client, as a worker in any language would."""

from timeball.client.messages import CheckpointWrite, Failure, Success, Suspension


class Run:
    """One lease."""

    def __init__(self, client, delivery):
        self.client, self.delivery = client, delivery
        self.id = delivery.execution_id
        self.hold = (delivery.execution_id, delivery.token)

    @classmethod
    async def claim(cls, client, queue="mail", wait_ms=60_000):
        [delivery] = (await client.claim(worker="w", queue=queue, wait_ms=wait_ms)).executions
        return cls(client, delivery)

    @classmethod
    async def start(cls, client, queue="mail", **job):
        await client.create(queue=queue, **job)
        return await cls.claim(client, queue)

    @property
    def stored(self):
        return {one.name: one for one in self.delivery.durable.checkpoints}

    async def write(self, name, kind="value", **fields):
        item = CheckpointWrite(*self.hold, name, kind, **fields)
        return (await self.client.write_checkpoints([item]))[0]

    async def suspend(self, *names, **fields):
        item = Suspension(*self.hold, list(names) or None, **fields)
        return (await self.client.suspend([item]))[0]

    async def wait_for(self, name, kind, **fields):
        assert (await self.write(name, kind, **fields)).verdict == "accepted"
        assert (await self.suspend(name)).verdict == "accepted"

    async def complete(self, result=None):
        await self.client.complete([Success(*self.hold, result)])

    async def fail(self, **fields):
        await self.client.fail([Failure(*self.hold, "Boom", "it broke", **fields)])
