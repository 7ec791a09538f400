"""The messages of etcd's API that ckptfs uses, as dictionaries and in the wire format of protobuf. Pure.

Names and numbers are those of rpc.proto and kv.proto in etcd. An answer lacks the fields that are false, zero or empty,
and those that are not listed here. Methods are named by their paths in etcd's documentation.
"""

from typing import Any, NamedTuple

VARINT, SIZED = 0, 2  # the only wire types in etcd's API
_ONE_BYTE = [bytes([number]) for number in range(0x80)]


class InvalidMessage(ValueError):
    """The bytes are no message of the expected type."""


def _varint(number: int) -> bytes:
    if 0 <= number < 0x80:
        return _ONE_BYTE[number]
    number %= 1 << 64
    encoded = bytearray()
    while number >= 0x80:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    encoded.append(number)
    return bytes(encoded)


def _read_varint(data: bytes, at: int) -> tuple[int, int]:
    """Returns an unsigned number, and the position after it."""
    number = 0
    for shift in range(0, 70, 7):
        byte = data[at]
        at += 1
        number |= (byte & 0x7F) << shift
        if byte < 0x80:
            return number, at
    raise InvalidMessage("a number in the answer is too long")


class MessageType:
    """A type of message. Each field has its number and its type.

    A type is int, bytes, str, a MessageType, the names of an enum as a tuple, or a list with a repeated type.
    """

    def __init__(self, **fields: tuple[int, Any]) -> None:
        self._by_name: dict[str, tuple[bytes, Any, bool]] = {}
        self._by_tag: dict[int, tuple[str, Any, bool]] = {}
        for name, (number, kind) in fields.items():
            if is_repeated := isinstance(kind, list):
                kind = kind[0]
            tag = number << 3 | (VARINT if kind is int or isinstance(kind, tuple) else SIZED)
            self._by_name[name] = _varint(tag), kind, is_repeated
            self._by_tag[tag] = name, kind, is_repeated

    def encode(self, message: dict[str, Any]) -> bytes:
        parts: list[bytes] = []
        for name, values in message.items():
            tag, kind, is_repeated = self._by_name[name]
            for value in values if is_repeated else (values,):
                if kind is int:
                    parts += tag, _varint(int(value))
                elif isinstance(kind, tuple):
                    parts += tag, _varint(kind.index(value))
                else:
                    data = value if kind is bytes else kind.encode(value)
                    parts += tag, _varint(len(data)), data
        return b"".join(parts)

    def decode(self, data: bytes) -> dict[str, Any]:
        """Raises InvalidMessage."""
        try:
            return self._decode(data, 0, len(data))
        except IndexError:
            raise InvalidMessage("the answer is truncated") from None

    def _decode(self, data: bytes, at: int, end: int) -> dict[str, Any]:
        message: dict[str, Any] = {}
        value: Any
        while at < end:
            # most tags, numbers and lengths have one byte
            tag, at = (data[at], at + 1) if data[at] < 0x80 else _read_varint(data, at)
            value, at = (data[at], at + 1) if data[at] < 0x80 else _read_varint(data, at)
            start = at
            if tag & 7 == SIZED:
                at += value
            if at > end or tag & 7 not in (VARINT, SIZED):
                raise InvalidMessage("the answer is no message of etcd")
            if (field := self._by_tag.get(tag)) is None:
                continue
            name, kind, is_repeated = field
            if kind is bytes:
                value = data[start:at]
            elif isinstance(kind, MessageType):
                value = kind._decode(data, start, at)
            elif kind is str:
                value = data[start:at].decode(errors="replace")
            elif kind is not int and value < len(kind):
                value = kind[value]
            if is_repeated:
                message.setdefault(name, []).append(value)
            else:
                message[name] = value
        return message


class Method(NamedTuple):
    """*name*: the service and the method in gRPC."""

    name: str
    request: MessageType = MessageType()
    answer: MessageType = MessageType()


_KEY, _RANGE_END = (1, bytes), (2, bytes)
_HEADER = 1, MessageType(member_id=(2, int), revision=(3, int))
_KV = MessageType(key=_KEY, mod_revision=(3, int), value=(5, bytes), lease=(6, int))
_RANGE = MessageType(
    key=_KEY,
    range_end=_RANGE_END,
    limit=(3, int),
    revision=(4, int),
    count_only=(9, int),
    min_mod_revision=(10, int),
)
_FOUND = MessageType(header=_HEADER, kvs=(2, [_KV]), more=(3, int), count=(4, int))
_COMPARE = MessageType(
    result=(1, ("EQUAL", "GREATER")),
    target=(2, ("VERSION", "CREATE", "MOD", "VALUE", "LEASE")),
    key=(3, bytes),
    create_revision=(5, int),
    mod_revision=(6, int),
    value=(7, bytes),
    lease=(8, int),
    range_end=(64, bytes),
)
_OPERATION = MessageType(
    request_range=(1, _RANGE),
    request_put=(2, MessageType(key=_KEY, value=(2, bytes), lease=(3, int))),
    request_delete_range=(3, MessageType(key=_KEY, range_end=_RANGE_END)),
)
_RESPONSE = MessageType(response_range=(1, MessageType(kvs=(2, [_KV]), count=(4, int))))
_EVENT = MessageType(type=(1, ("PUT", "DELETE")), kv=(2, _KV))
_ID = MessageType(ID=(1, int))
_LEASE = MessageType(ID=(2, int), TTL=(3, int))
_MEMBER = MessageType(
    ID=(1, int), name=(2, str), peerURLs=(3, [str]), clientURLs=(4, [str]), isLearner=(5, int)
)
_ALARMS = "NONE", "NOSPACE", "CORRUPT"
_STATUS = MessageType(
    header=_HEADER,
    version=(2, str),
    dbSize=(3, int),
    leader=(4, int),
    raftIndex=(5, int),
    raftAppliedIndex=(7, int),
    errors=(8, [str]),
    dbSizeInUse=(9, int),
)

WATCH = Method(
    "Watch/Watch",
    MessageType(
        create_request=(1, MessageType(key=_KEY, range_end=_RANGE_END, start_revision=(3, int)))
    ),
    MessageType(
        header=_HEADER,
        created=(3, int),
        canceled=(4, int),
        compact_revision=(5, int),
        cancel_reason=(6, str),
        events=(11, [_EVENT]),
    ),
)
METHODS = {
    "/kv/range": Method("KV/Range", _RANGE, _FOUND),
    "/kv/txn": Method(
        "KV/Txn",
        MessageType(compare=(1, [_COMPARE]), success=(2, [_OPERATION]), failure=(3, [_OPERATION])),
        MessageType(header=_HEADER, succeeded=(2, int), responses=(3, [_RESPONSE])),
    ),
    "/kv/compaction": Method("KV/Compact", MessageType(revision=(1, int), physical=(2, int))),
    "/lease/grant": Method("Lease/LeaseGrant", MessageType(TTL=(1, int)), _LEASE),
    "/lease/keepalive": Method("Lease/LeaseKeepAlive", _ID, _LEASE),
    "/lease/revoke": Method("Lease/LeaseRevoke", _ID),
    "/lease/leases": Method("Lease/LeaseLeases", answer=MessageType(leases=(2, [_ID]))),
    "/cluster/member/list": Method(
        "Cluster/MemberList", answer=MessageType(header=_HEADER, members=(2, [_MEMBER]))
    ),
    "/cluster/member/add": Method(
        "Cluster/MemberAdd",
        MessageType(peerURLs=(1, [str]), isLearner=(2, int)),
        MessageType(member=(2, _MEMBER), members=(3, [_MEMBER])),
    ),
    "/cluster/member/update": Method(
        "Cluster/MemberUpdate", MessageType(ID=(1, int), peerURLs=(2, [str]))
    ),
    "/cluster/member/promote": Method("Cluster/MemberPromote", _ID),
    "/cluster/member/remove": Method("Cluster/MemberRemove", _ID),
    "/maintenance/status": Method("Maintenance/Status", answer=_STATUS),
    "/maintenance/hash": Method("Maintenance/Hash"),
    "/maintenance/transfer-leadership": Method(
        "Maintenance/MoveLeader", MessageType(targetID=(1, int))
    ),
    "/maintenance/alarm": Method(
        "Maintenance/Alarm",
        MessageType(
            action=(1, ("GET", "ACTIVATE", "DEACTIVATE")), memberID=(2, int), alarm=(3, _ALARMS)
        ),
        MessageType(alarms=(2, [MessageType(memberID=(1, int), alarm=(2, _ALARMS))])),
    ),
}
