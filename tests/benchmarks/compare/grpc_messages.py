"""The protobuf messages for gRPC. They are built here, so that `protoc` is not needed."""

from google.protobuf import descriptor_pool, message_factory
from google.protobuf.descriptor_pb2 import FieldDescriptorProto as Field
from google.protobuf.descriptor_pb2 import FileDescriptorProto

FIELDS = {
    "Order": {"customer": "TYPE_STRING", "cents": "TYPE_INT64"},
    "Row": {
        "id": "TYPE_INT64",
        "name": "TYPE_STRING",
        "price": "TYPE_DOUBLE",
        "active": "TYPE_BOOL",
    },
    "Blob": {"data": "TYPE_BYTES"},
}


def create_classes():
    file = FileDescriptorProto(name="shop.proto", syntax="proto3")
    for message, fields in FIELDS.items():
        message_type = file.message_type.add(name=message)
        for number, (name, kind) in enumerate(fields.items(), 1):
            message_type.field.add(name=name, type=kind, number=number)

    rows = Field(name="rows", type="TYPE_MESSAGE", type_name="Row", number=1)
    rows.label = Field.LABEL_REPEATED
    file.message_type.add(name="Rows", field=[rows])

    descriptor = descriptor_pool.Default().AddSerializedFile(file.SerializeToString())
    types = descriptor.message_types_by_name
    return [message_factory.GetMessageClass(types[name]) for name in ("Order", "Rows", "Blob")]


OrderMessage, RowsMessage, BlobMessage = create_classes()
