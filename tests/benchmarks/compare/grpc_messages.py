"""The protobuf messages for gRPC. They are built here, so that `protoc` is not needed."""

from google.protobuf import descriptor_pool, message_factory
from google.protobuf.descriptor_pb2 import FieldDescriptorProto as Field
from google.protobuf.descriptor_pb2 import FileDescriptorProto

# The type of each field is a scalar type or a message. A list stands for a repeated field.
FIELDS = {
    "Order": {"customer": "TYPE_STRING", "cents": "TYPE_INT64"},
    "Row": {
        "id": "TYPE_INT64",
        "name": "TYPE_STRING",
        "price": "TYPE_DOUBLE",
        "active": "TYPE_BOOL",
    },
    "Rows": {"rows": ["Row"]},
    "Address": {"city": "TYPE_STRING", "postcode": "TYPE_STRING"},
    "Invoice": {
        "id": "TYPE_BYTES",
        "status": "TYPE_INT32",
        "created": "TYPE_DOUBLE",
        "address": "Address",
        "due": "TYPE_INT32",
        "tags": ["TYPE_STRING"],
        "cents": "TYPE_INT64",
    },
    "Invoices": {"invoices": ["Invoice"]},
    "Blob": {"data": "TYPE_BYTES"},
}


def create_field(name, kind, number):
    if type(kind) is list:
        field = create_field(name, kind[0], number)
        field.label = Field.LABEL_REPEATED
        return field
    if kind in FIELDS:
        return Field(name=name, type="TYPE_MESSAGE", type_name=kind, number=number)
    return Field(name=name, type=kind, number=number)


def create_classes(*names):
    file = FileDescriptorProto(name="shop.proto", syntax="proto3")
    for message, kinds in FIELDS.items():
        fields = [create_field(*field, number) for number, field in enumerate(kinds.items(), 1)]
        file.message_type.add(name=message, field=fields)

    descriptor = descriptor_pool.Default().AddSerializedFile(file.SerializeToString())
    types = descriptor.message_types_by_name
    return [message_factory.GetMessageClass(types[name]) for name in names]


OrderMessage, RowsMessage, InvoicesMessage, BlobMessage = create_classes(
    "Order", "Rows", "Invoices", "Blob"
)
