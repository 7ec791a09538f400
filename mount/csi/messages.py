"""The protobuf messages of CSI 1.x and of the kubelet's plugin registration, with the fields that ckptfs uses.

The protobuf library builds the classes from this table, so no generated code is tied to one version of it. The field
numbers are those of csi.proto and of the kubelet's api.proto. The library skips all other fields.
"""

from typing import Any

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

# message: {field: (number, type)}. A type that ends in [] is repeated. A map is a repeated Pair on the wire.
_MESSAGES: dict[str, dict[str, tuple[int, str]]] = {
    "Empty": {},
    "Pair": {"key": (1, "string"), "value": (2, "string")},
    "BoolValue": {"value": (1, "bool")},
    "PluginInfo": {
        "type": (1, "string"),
        "name": (2, "string"),
        "endpoint": (3, "string"),
        "supported_versions": (4, "string[]"),
    },
    "RegistrationStatus": {"plugin_registered": (1, "bool"), "error": (2, "string")},
    "GetPluginInfoResponse": {"name": (1, "string"), "vendor_version": (2, "string")},
    "ProbeResponse": {"ready": (1, "BoolValue")},
    "NodeGetInfoResponse": {"node_id": (1, "string")},
    "MountVolume": {"mount_flags": (2, "string[]")},
    "AccessMode": {"mode": (1, "int32")},
    "VolumeCapability": {"mount": (2, "MountVolume"), "access_mode": (3, "AccessMode")},
    "NodePublishVolumeRequest": {
        "volume_id": (1, "string"),
        "target_path": (4, "string"),
        "volume_capability": (5, "VolumeCapability"),
        "readonly": (6, "bool"),
        "volume_context": (8, "Pair[]"),
    },
    "NodeUnpublishVolumeRequest": {"volume_id": (1, "string"), "target_path": (2, "string")},
}
READER_ONLY_MODES = (2, 3)  # SINGLE_NODE_READER_ONLY, MULTI_NODE_READER_ONLY


def _build_classes() -> dict[str, Any]:
    kinds = descriptor_pb2.FieldDescriptorProto
    file = descriptor_pb2.FileDescriptorProto(name="ckptfs.proto", syntax="proto3")
    for name, fields in _MESSAGES.items():
        message = file.message_type.add(name=name)
        for field_name, (number, written) in fields.items():
            kind = written.removesuffix("[]")
            field = message.field.add(name=field_name, number=number)
            field.label = kinds.LABEL_OPTIONAL if kind == written else kinds.LABEL_REPEATED
            if kind in _MESSAGES:
                field.type, field.type_name = kinds.TYPE_MESSAGE, f".{kind}"
            else:
                field.type = kinds.Type.Value(f"TYPE_{kind.upper()}")
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    return {
        name: message_factory.GetMessageClass(pool.FindMessageTypeByName(name))
        for name in _MESSAGES
    }


CLASSES = _build_classes()
