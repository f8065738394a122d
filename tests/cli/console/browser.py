"""Drives headless Chromium through the DevTools protocol, over a pipe."""

import asyncio
import base64
import contextlib
import itertools
import json
import os
import signal
import socket
import subprocess

from tests.examples.http_clients.test_shop_clients import CHROMIUM_OPTIONS
from tests.tools import program

TIMEOUT_S = 60.0
"""Only a hang takes this long."""
PRELUDE = """
var $ = (selector) => document.querySelector(selector), $$ = (selector) => [...document.querySelectorAll(selector)];
function reach(selector, across) {  // scrolls to an element, but never sideways, and returns a point in it
  scrollBy(0, $(selector).getBoundingClientRect().top - innerHeight / 2);
  const box = $(selector).getBoundingClientRect();
  return [box.left + across * box.width, box.top + box.height / 2];
}
"""
KEY_CODES = {"Enter": 13, "Tab": 9, "Escape": 27}


class Page:
    """One tab. `errors` collects uncaught exceptions and violations of the content security policy."""

    def __init__(self, reader, writer):
        self._reader, self._writer, self._ids, self._session = reader, writer, itertools.count(1), {}
        self.errors = []

    async def send(self, method, **params):
        number = next(self._ids)
        self._writer.write(
            json.dumps({"id": number, "method": method, "params": params, **self._session}).encode() + b"\0"
        )
        async with asyncio.timeout(TIMEOUT_S):
            while (message := json.loads((await self._reader.readuntil(b"\0"))[:-1])).get("id") != number:
                source = message.get("params", {}).get("entry", {}).get("source")
                if message.get("method") == "Runtime.exceptionThrown" or source == "security":
                    self.errors.append(message)
        return message.get("result", message)

    async def attach(self):
        target = await self.send("Target.createTarget", url="about:blank")
        self._session = await self.send("Target.attachToTarget", **target, flatten=True)
        for domain in ("Runtime", "Log", "Page"):
            await self.send(f"{domain}.enable")
        await self.send("Emulation.setFocusEmulationEnabled", enabled=True)
        await self.send("Page.addScriptToEvaluateOnNewDocument", source=PRELUDE)

    async def open(self, url):
        await self.send("Page.navigate", url=url)

    async def value(self, expression):
        """Return the value of a JavaScript expression, or None if it throws."""
        script = f"try {{ {expression} }} catch {{ null }}"
        return (
            (await self.send("Runtime.evaluate", expression=script, returnByValue=True))
            .get("result", {})
            .get("value")
        )

    async def until(self, expression):
        """Wait until a JavaScript expression is true, and return its value."""
        deadline = asyncio.get_running_loop().time() + TIMEOUT_S
        while not (found := await self.value(expression)):
            if asyncio.get_running_loop().time() > deadline:
                raise AssertionError((expression, await self.value("document.body.innerText"), self.errors))
            await asyncio.sleep(0.03)
        return found

    async def shows(self, text, selector="body"):
        await self.until(f"$({selector!r}).innerText.includes({json.dumps(text)})")

    async def focus(self, selector):
        await self.until(f"$({selector!r}).focus(); document.activeElement === $({selector!r})")

    async def type(self, selector, text):
        await self.focus(selector)
        await self.value("document.activeElement.select()")
        await self.send("Input.insertText", text=text)

    async def press(self, key, selector=None):
        if selector:
            await self.focus(selector)
        keys = {"key": key, "code": key, "windowsVirtualKeyCode": KEY_CODES[key]}
        await self.send("Input.dispatchKeyEvent", type="keyDown", text="\r" if key == "Enter" else "", **keys)
        await self.send("Input.dispatchKeyEvent", type="keyUp", **keys)

    async def resize(self, width, height):
        await self.send(
            "Emulation.setDeviceMetricsOverride",
            width=width,
            height=height,
            deviceScaleFactor=1,
            mobile=False,
        )

    async def hover(self, selector, across=0.5):
        """Move the pointer to a share of an element's width."""
        x, y = await self.until(f"reach({selector!r}, {across})")
        await self.send("Input.dispatchMouseEvent", type="mouseMoved", x=x, y=y)

    async def tap(self, selector):
        """Click a button that a finger can reach. This is one step, so that an update cannot move the button away."""
        await self.until(f"""
            const button = $({selector!r});
            const isOnTop = document.elementFromPoint(...reach({selector!r}, 0.5)) === button;
            const isUsable = isOnTop && button.offsetHeight >= 44 && !button.disabled;
            if (isUsable) button.click();
            isUsable
        """)

    async def screenshot(self):
        return base64.b64decode((await self.send("Page.captureScreenshot"))["data"])


@contextlib.asynccontextmanager
async def opened_page(folder):
    """Start Chromium with its profile in `folder`, and yield a tab."""
    ours, theirs = socket.socketpair()
    command = [program("chromium"), *CHROMIUM_OPTIONS, "--remote-debugging-pipe", f"--user-data-dir={folder}"]
    with theirs:  # Chromium reads from descriptor 3 and writes to descriptor 4
        process = await asyncio.create_subprocess_exec(
            *("sh", "-c", 'exec "$@" 3<&0 4>&0 </dev/null', "sh", *command),
            stdin=theirs,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
    reader, writer = await asyncio.open_connection(sock=ours, limit=2**26)
    try:
        page = Page(reader, writer)
        await page.attach()
        yield page
    finally:
        writer.close()
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        await process.wait()
