"""The Python side of the example: run it with `timeball worker tasks`."""

from timeball import App, current_execution

app = App("support", queue="support")


@app.task(name="chat", sensitive=["email"])
async def chat(name: str, email: str) -> None:
    """Greet a customer, and keep their notes until the job is cancelled."""
    run = current_execution()
    for word in ("Hello,", name):
        run.write("greeting", word)
    run.progress({"domain": email.partition("@")[2]})
    note = await run.receive("note", str)
    request = await run.receive_request("repeat", int)
    await request.reply([note] * request.value)
    await run.receive("goodbye", str)


@app.task(name="report")
def report(lines: int) -> str:
    """Return a text of ten characters per line."""
    return "".join(f"{number:9}\n" for number in range(lines))
