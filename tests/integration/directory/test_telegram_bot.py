"""A bot of python-telegram-bot, against a Bot API on loopback."""

import asyncio
import signal

from aiohttp import web
from aiohttp.test_utils import TestServer

BOT = """
import asyncio, sys
from datetime import timedelta
from telegram.ext import Application, CommandHandler
from timeball import App

app = App("bot")

@app.task
async def remind(chat: int, text: str) -> None:
    assert asyncio.get_running_loop() is loop
    await bot.bot.send_message(chat, text)

async def on_remind(update, context):
    later = remind.with_options(delay=timedelta(hours=1))
    job = await later.aenqueue(update.effective_chat.id, context.args[0])
    await update.message.reply_text(job.id)

async def start(_):
    await running.astart()
    for job_id in sys.argv[2:]:
        await (await remind.ajob(job_id)).run_now()

async def stop(_):
    await running.astop()

running = app.running()
builder = Application.builder().token("1:a").base_url(sys.argv[1]).base_file_url(sys.argv[1])
bot = builder.job_queue(None).post_init(start).post_stop(stop).build()
bot.add_handler(CommandHandler("remind", on_remind))
asyncio.set_event_loop(loop := asyncio.new_event_loop())
bot.run_polling()
"""
MESSAGE = {"message_id": 1, "date": 1, "chat": {"id": 7, "type": "private"}}
COMMAND = {"text": "/remind tea", "entities": [{"type": "bot_command", "offset": 0, "length": 7}]}
RESULTS = {
    "getMe": {"id": 1, "is_bot": True, "first_name": "Bot", "username": "a_bot"},
    "deleteWebhook": True,
    "sendMessage": MESSAGE,
}


async def test_bot_sends_a_stored_reminder_after_a_restart(product):
    updates = [{"update_id": 1, "message": MESSAGE | COMMAND}]
    sent = asyncio.Queue()
    polled = asyncio.Event()

    async def respond(request):
        method = request.match_info["method"]
        result = RESULTS.get(method)
        if method == "sendMessage":
            sent.put_nowait(dict(await request.post()))
        elif method == "getUpdates":
            await asyncio.sleep(0.3)
            result = [updates.pop()] if updates else []
            polled.set()
        return web.json_response({"ok": True, "result": result})

    async def run_bot(*arguments):
        polled.clear()
        bot = product.start("bot.py", server.make_url("/bot"), *arguments)
        async with asyncio.timeout(90):
            message = await sent.get()
            await polled.wait()
        bot.send_signal(signal.SIGTERM)
        assert await asyncio.to_thread(product.finish, bot) == ""
        await asyncio.to_thread(product.wait_until_no_process_is_left)
        return message

    api = web.Application()
    api.router.add_post("/bot1:a/{method}", respond)
    product.variables |= {"no_proxy": "*", "SSL_CERT_FILE": ""}  # httpx refuses an empty file
    product.write("bot.py", BOT)
    async with TestServer(api, host="127.0.0.1") as server:
        job_id = (await run_bot())["text"]
        assert await run_bot(job_id) == {"chat_id": "7", "text": "tea"}
    assert sent.empty()
