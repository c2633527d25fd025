"""An order in each format, with confluent-kafka's serializers. Its customer is a reference to another schema."""

import json
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Any
from uuid import UUID

from confluent_kafka.schema_registry import Schema, SchemaReference, SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONDeserializer, JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer, ProtobufSerializer
from google.protobuf import descriptor_pb2, descriptor_pool, json_format, message_factory, text_format

ORDER: dict[str, Any] = {"id": 2**63 - 1, "customer": {"name": "é <b>\x1b\n"}, "sizes": [-1, 300], "rate": 0.1 + 0.2}
AVRO_CUSTOMER = {"type": "record", "name": "shop.Customer", "fields": [{"name": "name", "type": "string"}]}


def avro_order(customer: object) -> str:
    types = {
        "id": "long",
        "customer": customer,
        "sizes": {"type": "array", "items": "int"},
        "rate": ["null", "double"],
        "note": ["null", "long", "string"],
        "raw": {"type": "map", "values": "bytes"},
        "total": {"type": "bytes", "logicalType": "decimal", "precision": 24, "scale": 2},
        "at": {"type": "long", "logicalType": "timestamp-micros"},
        "day": {"type": "int", "logicalType": "date"},
        "uuid": {"type": "string", "logicalType": "uuid"},
    }
    fields = [{"name": name, "type": kind} for name, kind in types.items()]
    return json.dumps({"type": "record", "name": "Order", "namespace": "shop", "fields": fields})


FILES = {
    "order.avsc": avro_order(AVRO_CUSTOMER),
    "customer.proto": 'syntax = "proto3"; package shop; message Customer { string name = 1; }',
    "order.proto": """syntax = "proto3"; package shop;
        import "customer.proto"; import "google/protobuf/timestamp.proto"; import "google/type/money.proto";
        message Unused {}
        message Events { message Order {
            int64 id = 1; Customer customer = 2; repeated sint32 sizes = 3; double rate = 4;
            google.protobuf.Timestamp placed_at = 5; google.type.Money total = 6; map<string, bytes> raw = 7;
        } }""",
}
# The same files as descriptors, so that the tests need no protoc.
DESCRIPTORS = (
    """name: "customer.proto" syntax: "proto3" package: "shop"
    message_type { name: "Customer" field { name: "name" number: 1 type: TYPE_STRING } }""",
    """name: "order.proto" syntax: "proto3" package: "shop"
    dependency: ["customer.proto", "google/protobuf/timestamp.proto", "google/type/money.proto"]
    message_type { name: "Unused" }
    message_type { name: "Events" nested_type {
        name: "Order"
        field { name: "id" number: 1 type: TYPE_INT64 }
        field { name: "customer" number: 2 type_name: ".shop.Customer" }
        field { name: "sizes" number: 3 type: TYPE_SINT32 label: LABEL_REPEATED }
        field { name: "rate" number: 4 type: TYPE_DOUBLE }
        field { name: "placed_at" number: 5 type_name: ".google.protobuf.Timestamp" }
        field { name: "total" number: 6 type_name: ".google.type.Money" }
        field { name: "raw" number: 7 type_name: ".shop.Events.Order.RawEntry" label: LABEL_REPEATED }
        nested_type {
            name: "RawEntry" options { map_entry: true }
            field { name: "key" number: 1 type: TYPE_STRING } field { name: "value" number: 2 type: TYPE_BYTES }
        }
    } }""",
)
for _text in DESCRIPTORS:
    descriptor_pool.Default().Add(text_format.Parse(_text, descriptor_pb2.FileDescriptorProto()))


@dataclass(frozen=True)
class Sample:
    serializer: Any
    deserializer: Any
    value: object
    # What sq prints for the value, and the flags that it needs to encode that.
    shown: dict[str, Any]
    flags: tuple[str, ...] = ()


def _reference(client: SchemaRegistryClient, name: str, schema: object, kind: str) -> list[SchemaReference]:
    client.register_schema(name, Schema(json.dumps(schema), kind))
    return [SchemaReference(name, name, 1)]


def avro(client: SchemaRegistryClient, config: dict[str, Any]) -> Sample:
    schema = Schema(avro_order("shop.Customer"), "AVRO", _reference(client, "shop.Customer", AVRO_CUSTOMER, "AVRO"))
    pairs = {
        "note": ("soon", {"string": "soon"}),
        "raw": ({"a": b"\0\xff"}, {"a": "AP8="}),
        "total": (Decimal("-12345678901234567890.10"), "-12345678901234567890.10"),
        "at": (datetime(2024, 2, 29, 12, 0, 0, 1, UTC), "2024-02-29T12:00:00.000001Z"),
        "day": (date(1969, 7, 20), "1969-07-20"),
        "uuid": (UUID(int=1), str(UUID(int=1))),
    }
    value, shown = (ORDER | {name: pair[side] for name, pair in pairs.items()} for side in (0, 1))
    return Sample(AvroSerializer(client, schema, conf=config), AvroDeserializer(client), value, shown)


def protobuf(client: SchemaRegistryClient, config: dict[str, Any]) -> Sample:
    order = message_factory.GetMessageClass(descriptor_pool.Default().FindMessageTypeByName("shop.Events.Order"))
    total = {"currency_code": "EUR", "units": 12, "nanos": 0}
    shown = ORDER | {"placed_at": "2024-02-29T12:00:00.500Z", "total": total, "raw": {"a": "AP8="}}
    serializer, deserializer = ProtobufSerializer(order, client, config), ProtobufDeserializer(order, {}, client)
    return Sample(
        serializer, deserializer, json_format.ParseDict(shown, order()), shown, ("--value-message=Events.Order",)
    )


def json_schema(client: SchemaRegistryClient, config: dict[str, Any]) -> Sample:
    customer = {"type": "object", "properties": {"name": {"type": "string"}}}
    order = {"title": "Order", "type": "object", "properties": {"customer": {"$ref": "customer.json"}}}
    schema = Schema(json.dumps(order), "JSON", _reference(client, "customer.json", customer, "JSON"))
    deserializer = JSONDeserializer(None, schema_registry_client=client)
    return Sample(JSONSerializer(schema, client, conf=config), deserializer, ORDER, ORDER)


ALL = (avro, protobuf, json_schema)
