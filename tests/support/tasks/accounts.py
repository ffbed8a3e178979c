"""Tasks that answer requests, and that end when their inbox is empty."""

from datetime import timedelta

from timeball.client import ReceiveTimeout, current_execution, task

IDLE = timedelta(minutes=1)


@task
async def account(balance: int, per_generation: int = 1_000) -> None:
    run = current_execution()
    balance = run.restart_value(int, balance)
    for _ in range(per_generation):
        request = await run.receive_request("withdraw", int)
        if request.value > balance:
            await request.reject(ValueError(f"only {balance} left"))
        else:
            balance -= request.value
            await request.reply(balance)
    run.restart(balance)


@task
async def collect(first: int = 0) -> list[int]:
    run, seen = current_execution(), [first]
    while True:
        try:
            seen.append(await run.receive("add", int, timeout=IDLE))
        except ReceiveTimeout:
            if await run.close_inbox():
                await run.sleep("linger", IDLE)
                return seen


@task(run_in="process")
def relay(account_id: str) -> str:
    """Passes one request on to an account, and one to its own caller."""
    run = current_execution()
    request = run.sync.receive_request("withdraw", int)
    request.reply(run.sync.ask("forward", account_id, "withdraw", request.value, int))
    started = collect.send_or_start("relayed", "add", request.value)
    assert run.sync.close_inbox()
    return started.id
