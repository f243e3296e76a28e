"""IP addresses, time zones, and pydantic's URLs and secrets, which are sent as their content."""

import ipaddress
from collections.abc import Callable
from typing import Any, get_args
from zoneinfo import ZoneInfo

from .base import Conversion, Resolver
from .errors import call_user_code, mismatch, wrong_class
from .hints import class_of, imported_class, is_subclass
from .scalars import dump_str, load_str
from .structs import known_zone

_ADDRESSES = (ipaddress.IPv4Address, ipaddress.IPv6Address)
_NETWORKS = (ipaddress.IPv4Network, ipaddress.IPv6Network)
_INTERFACES = (ipaddress.IPv4Interface, ipaddress.IPv6Interface)

# The names in pydantic, the function that parses a value, and the classes that it returns.
_ANY_IP_VERSION: dict[str, tuple[Callable[[str], Any], tuple[type, ...]]] = {
    "IPvAnyAddress": (ipaddress.ip_address, _ADDRESSES),
    "IPvAnyNetwork": (ipaddress.ip_network, _NETWORKS),
    "IPvAnyInterface": (ipaddress.ip_interface, _INTERFACES),
}


def is_url(annotation: Any) -> bool:
    return (
        isinstance(annotation, type)
        and hasattr(annotation, "unicode_string")
        and any(base.__module__.startswith("pydantic") for base in annotation.__mro__)
    )


def is_text_type(annotation: Any) -> bool:
    return (
        annotation in (ZoneInfo, *_ADDRESSES, *_NETWORKS, *_INTERFACES)
        or any(annotation is imported_class("pydantic.networks", name) for name in _ANY_IP_VERSION)
        or is_url(annotation)
    )


def _parse_zone(name: str) -> ZoneInfo:
    if (zone := known_zone(name.encode())) is None:
        raise ValueError("unknown time zone")
    return zone


def text_conversion(annotation: Any, _resolver: Resolver) -> Conversion:
    name = annotation.__name__
    constructor = _parse_zone if annotation is ZoneInfo else annotation
    parse, classes = _ANY_IP_VERSION.get(name, (constructor, (annotation,)))

    def dump(value: Any) -> bytes:
        if type(value) not in classes:
            raise wrong_class(annotation, value)
        term = dump_str(str(value))
        if str(load(term)) != str(value):  # A URL can be created with other rules for its path.
            raise mismatch(name, value, "its text would be parsed differently, so send it as str")
        return term

    def load(term: Any) -> Any:
        if type(term) not in (bytes, str):
            raise mismatch(name, term)
        try:
            return parse(load_str(term))
        except ValueError:  # Its message would quote the text, and a URL can have a password.
            raise mismatch(f"a valid {name}", term) from None

    return Conversion(name, dump, load, set(classes), {(bytes,)})


def is_secret(annotation: Any) -> bool:
    return _content_of_secret(annotation) is not None


def _content_of_secret(annotation: Any) -> Any:
    if is_subclass(annotation, imported_class("pydantic.types", "SecretStr")):
        return str
    if is_subclass(annotation, imported_class("pydantic.types", "SecretBytes")):
        return bytes
    if class_of(annotation) is imported_class("pydantic.types", "Secret"):
        return next(iter(get_args(annotation)), Any)
    return None


def secret_conversion(annotation: Any, resolver: Resolver) -> Conversion:
    cls = class_of(annotation)
    content = resolver.resolve(_content_of_secret(annotation))

    def dump(value: Any) -> Any:
        if type(value) is not cls:
            raise wrong_class(cls, value)
        return content.dump(value.get_secret_value())

    def load(term: Any) -> Any:
        return call_user_code(cls.__name__, cls, content.load(term))

    return Conversion(cls.__name__, dump, load, {cls}, delegates=[content])
