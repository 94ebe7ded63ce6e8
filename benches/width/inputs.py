"""Keys and values. Their sizes and numbers are odd on purpose, so that they fit no buffer, page or batch."""

import random
import string
import uuid
from dataclasses import dataclass


def text(length: int) -> str:
    """Letters and digits that don't compress, and are the same in each run."""
    return "".join(random.Random(length).choices(string.ascii_letters + string.digits, k=length))


SMALL = text(173)

LARGE = text(23_417)


@dataclass(frozen=True)
class Keys:
    """Keys with one prefix, and the value that loads store under them."""

    prefix: str
    count: int
    value: str = SMALL

    def name(self, number: int) -> str:
        """It has twelve digits, like the numbers of redis-benchmark."""
        return f"{self.prefix}{number:012}"

    def names(self) -> list[str]:
        return [self.name(number) for number in range(self.count)]

    def any(self) -> str:
        return self.name(random.randrange(self.count))

    def some(self, count: int) -> list[str]:
        """Different ones."""
        return [self.name(number) for number in random.sample(range(self.count), count)]

    def new(self) -> str:
        """A further key, which has no value yet."""
        return f"{self.prefix}{uuid.uuid4()}"

    @property
    def template(self) -> str:
        """redis-benchmark makes a random key of it."""
        return f"{self.prefix}__rand_int__"


SESSIONS = Keys("shop/eu-west/session/", 10_007)
PAGES = Keys("cache/rendered/product-page/", 211, LARGE)
ORDERS = Keys("shop/eu-west/order/", 70_001)
ACCOUNTS = Keys("billing/account/balance/", 3_001, "100")
INSTANCES = Keys("services/checkout/instance/", 13)
PRODUCTS = Keys("catalogue/garden/product/", 1_009)
SETTINGS = Keys("config/checkout/flag/", 7)
