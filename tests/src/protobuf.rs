//! A minimal protobuf encoder, so that tests can build peer messages without access to the agent's private types.

/// Each field starts with the tag `(field_number << WIRE_TYPE_BITS) | wire_type`. The wire type of a varint is 0.
const WIRE_TYPE_BITS: u8 = 3;
const LENGTH_DELIMITED: u8 = 2;

/// Encodes a length-delimited field: bytes, a string or a nested message.
pub fn bytes_field(number: u8, bytes: &[u8]) -> Vec<u8> {
    let len = u64::try_from(bytes.len()).expect("length should fit in u64");
    [
        &[(number << WIRE_TYPE_BITS) | LENGTH_DELIMITED][..],
        &varint(len),
        bytes,
    ]
    .concat()
}

pub fn varint_field(number: u8, value: u64) -> Vec<u8> {
    [&[number << WIRE_TYPE_BITS][..], &varint(value)].concat()
}

fn varint(mut value: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    while value >= 0x80 {
        bytes.push(u8::try_from(value & 0x7f).expect("seven bits should fit in a byte") | 0x80);
        value >>= 7;
    }
    bytes.push(u8::try_from(value).expect("seven bits should fit in a byte"));
    bytes
}
