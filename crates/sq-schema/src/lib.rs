//! Converts Avro, Protobuf and JSON Schema records to and from JSON.
