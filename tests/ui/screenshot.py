"""Makes the README's picture of the overview, from `timeball dev --sample`."""

import asyncio
import io
import sys
import tempfile
from pathlib import Path

from PIL import Image

from support.tasks.worker_programs import free_dev_port
from timeball.bench.ui.browser import chromium, until_loaded

TARGET = Path(__file__).resolve().parents[2] / "docs/images/overview.png"
RUN_S = 120
"""How long the sample runs, to give the charts something to show."""


async def capture(url: str) -> bytes:
    async with chromium() as browser:
        page = await browser.new_page(viewport={"width": 1440, "height": 800}, timezone_id="UTC")
        await page.goto(url)
        await until_loaded(page)
        return await page.screenshot()


async def main() -> None:
    port = free_dev_port()
    with tempfile.TemporaryDirectory() as folder:
        command = ["dev", "--sample", "--base-port", str(port)]
        program = Path(sys.executable).with_name("timeball")
        dev = await asyncio.create_subprocess_exec(program, *command, cwd=folder)
        try:
            await asyncio.wait_for(dev.wait(), RUN_S)
            sys.exit("timeball dev ended early")
        except TimeoutError:
            picture = await capture(f"http://127.0.0.1:{port}/ui/")
        finally:
            if dev.returncode is None:
                dev.terminate()
                await dev.wait()
    TARGET.parent.mkdir(exist_ok=True)
    image = Image.open(io.BytesIO(picture)).convert("RGB")
    image.quantize(256, Image.Quantize.MAXCOVERAGE, dither=Image.Dither.NONE).save(
        TARGET, optimize=True
    )


if __name__ == "__main__":
    asyncio.run(main())
