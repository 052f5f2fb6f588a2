"""When the HTTP server drops a slow client, in virtual time."""

import asyncio

from raftkv.daemons.monitoring.metrics.http_server import REQUEST_TIMEOUT_S, HttpServer
from tests.virtual import about, now, run_virtual


def test_who_dribbles_gains_no_time() -> None:
    async def main() -> None:
        server = HttpServer({})
        await server.listen("127.0.0.1", 80)
        reader, writer = await asyncio.open_connection("127.0.0.1", 80)
        began_s = now()
        for _ in range(9):
            writer.write(b"a")
            await asyncio.sleep(REQUEST_TIMEOUT_S / 10)
        assert await reader.read() == b""
        assert now() - began_s == about(REQUEST_TIMEOUT_S)
        writer.close()

    run_virtual(main())
