"""Opens a channel. Of the addresses of a host name, it takes the first one that answers."""

import asyncio
import ssl

from ..._settings import Tls
from ..clock import monotonic
from ..loop import running_loop
from .channel import Channel
from .names import Target
from .status import RpcError, StatusCode

# If one address of a name takes longer than this, the next one is tried as well.
NEXT_AFTER = 0.2

REFUSED = "the connection was refused"


async def dial(address: str, targets: list[Target], tls: Tls | None, deadline: float) -> Channel:
    """Raises `RpcError`."""
    targets = list(targets)
    attempts: dict[asyncio.Task[RpcError | None], Channel] = {}
    try:
        while (left := deadline - monotonic()) > 0:
            if targets:
                channel = Channel(address, tls)
                attempts[asyncio.create_task(_connect(channel, targets.pop(0), tls))] = channel
            ended, _ = await asyncio.wait(attempts, timeout=min(left, NEXT_AFTER), return_when="FIRST_COMPLETED")
            for attempt in ended:
                if not (error := attempt.result()):
                    return attempts.pop(attempt)
                attempts.pop(attempt).close()
                if not attempts and not targets:
                    raise error
        raise RpcError(StatusCode.DEADLINE_EXCEEDED, "no answer")
    finally:
        for attempt, channel in attempts.items():
            attempt.cancel()
            channel.close()


async def _connect(channel: Channel, target: Target, tls: Tls | None) -> RpcError | None:
    loop = running_loop()
    context, host = (tls.context, tls.host) if tls else (None, None)
    try:
        connected = await loop.connect(*target)
        await loop.create_connection(lambda: channel, sock=connected, ssl=context, server_hostname=host)
        await channel.handshake()
    except RpcError as error:
        return error
    except Exception as error:  # A test's guard against sockets raises errors of its own.
        return RpcError(StatusCode.UNAVAILABLE, _explained(error))
    return None


def _explained(error: Exception) -> str:
    match error:
        case ConnectionRefusedError():
            return REFUSED
        case ssl.SSLCertVerificationError():
            return f"its certificate does not fit the TLS folder: {error.verify_message}"
        case ssl.SSLError(reason="WRONG_VERSION_NUMBER"):
            return "it doesn't use TLS, so leave out tls and THRIFTY_TLS"
    return str(error) or "the connection has ended"
