//! Bytes in JSON: a string if they are UTF-8, otherwise base64 in a field whose name ends with `_base64`.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde_json::value::RawValue;

/// Encodes bytes as base64 (RFC 4648 section 4, with padding).
pub fn base64(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

/// Decodes base64.
pub fn from_base64(text: &str) -> Result<Bytes, String> {
    STANDARD.decode(text).map(Bytes::from).map_err(|error| format!("not base64 with padding: {error}"))
}

/// The contents of the two fields, of which one is set.
pub fn told(bytes: &[u8]) -> (Option<&str>, Option<String>) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (Some(text), None),
        Err(_) => (None, Some(base64(bytes))),
    }
}

/// Reverses [`told`]. `name` is the name of the field in errors.
pub fn given(name: &str, text: Option<String>, base64: Option<String>) -> Result<Bytes, String> {
    match (text, base64) {
        (Some(text), None) => Ok(text.into()),
        (None, Some(base64)) => from_base64(&base64).map_err(|why| format!("{name}_base64 is {why}")),
        (Some(_), Some(_)) => Err(format!("it has both {name} and {name}_base64")),
        (None, None) => Err(format!("it has neither {name} nor {name}_base64")),
    }
}

/// A text as a JSON string. Tools call this for long texts, because their own crate is less optimised.
pub fn quoted(text: &str) -> serde_json::Result<Box<RawValue>> {
    serde_json::value::to_raw_value(text)
}

/// Adds bytes to a JSON object.
pub fn insert(object: &mut serde_json::Value, name: &str, bytes: &[u8]) {
    match told(bytes) {
        (Some(text), _) => object[name] = text.into(),
        (None, base64) => object[format!("{name}_base64")] = base64.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_read_as_they_were_written() {
        for bytes in [&b""[..], b"apple", b"\xff\xfe\xfb", b"\0"] {
            let (text, base64) = told(bytes);
            assert_eq!(given("key", text.map(str::to_owned), base64).as_deref(), Ok(bytes));
        }
        let some = |text: &str| Some(text.to_owned());
        for (text, base64) in
            [(None, None), (some("a"), some("//77")), (None, some("//7")), (None, some("a b="))]
        {
            assert!(given("key", text, base64).unwrap_err().contains("key_base64"));
        }
    }

    #[test]
    fn bytes_that_are_not_utf8_become_base64_in_json() {
        let mut object = serde_json::json!({});
        insert(&mut object, "key", b"a\n");
        insert(&mut object, "value", &[0xff, 0xfe, 0xfb]);
        assert_eq!(object.to_string(), r#"{"key":"a\n","value_base64":"//77"}"#);
    }
}
