"""The steps of queues.sh for Django Channels. Its layer has no workers, results or delays."""

import asyncio

from asgiref.sync import async_to_sync
from channels.exceptions import ChannelFull
from channels.layers import get_channel_layer
from common import NODES, SENTINEL_TIMEOUTS
from django.conf import settings

CAPACITY = 100

HOST = {"sentinels": NODES, "master_name": "mymaster", "sentinel_kwargs": SENTINEL_TIMEOUTS, "socket_timeout": 10}
CONFIG = {"hosts": [HOST], "capacity": CAPACITY, "expiry": 600}
settings.configure(CHANNEL_LAYERS={"default": {"BACKEND": "channels_redis.core.RedisChannelLayer", "CONFIG": CONFIG}})
layer = get_channel_layer()


def message(number: int) -> dict[str, object]:
    return {"type": "number", "number": number}


async def receive(channel: str, count: int) -> list[dict[str, object]]:
    return [await layer.receive(channel) for _ in range(count)]


@async_to_sync
async def check() -> None:
    members = [await layer.new_channel() for _ in range(3)]
    for member in members:
        await layer.group_add("room", member)
    sent = [message(number) for number in range(20)]
    async with asyncio.TaskGroup() as tasks:
        receivers = [tasks.create_task(receive(member, len(sent))) for member in members]
        for each in sent:
            await layer.group_send("room", each)
    assert [receiver.result() for receiver in receivers] == [sent] * len(members)
    for member in members:
        await layer.group_discard("room", member)


@async_to_sync
async def fill() -> None:
    for number in range(CAPACITY):
        await layer.send("backlog", message(number))
    try:
        await layer.send("backlog", message(CAPACITY))
    except ChannelFull:
        return
    raise AssertionError("the channel takes more than its capacity")


@async_to_sync
async def delay() -> None:
    """Leaves a group, to which `resume` sends."""
    await layer.group_add("lasting", "member")


@async_to_sync
async def resume() -> None:
    await layer.group_send("lasting", message(7))
    assert await layer.receive("member") == message(7)
    assert await receive("backlog", CAPACITY) == [message(number) for number in range(CAPACITY)]
