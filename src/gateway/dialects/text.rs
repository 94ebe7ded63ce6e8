//! Decodes keys and values in paths, queries and forms.

use super::super::failed::Failed;
use super::super::percent::{decoded, decoded_field};
use axum::http::Uri;
use bytes::Bytes;

/// A key, if it is text. The gate checks its length.
pub(super) fn key(bytes: Vec<u8>) -> Result<Bytes, Failed> {
    match std::str::from_utf8(&bytes) {
        Ok(text) if text.contains('\0') => Err(Failed::bad("a key can't contain NUL")),
        Ok(_) => Ok(bytes.into()),
        Err(_) => Err(Failed::bad("a key must be UTF-8")),
    }
}

/// The key in a path, after the prefix `before`.
pub(super) fn path_key(uri: &Uri, before: &str) -> Result<Bytes, Failed> {
    if uri.query().is_some() {
        return Err(Failed::bad("this path takes no query: write a ? in a key as %3F"));
    }
    let written = uri.path().strip_prefix(before).unwrap_or_default();
    let means_another =
        |part: &str| matches!(&*part.to_ascii_lowercase().replace("%2e", "."), "" | "." | "..");
    if !written.is_empty() && written.split('/').any(means_another) {
        return Err(Failed::bad("a path can't have empty, . or .. parts: write a / in a key as %2F"));
    }
    key(decoded(written.as_bytes(), "the key")?)
}

/// Keys, one per line. Bytes that are not text, control characters and % are written as %XX.
pub(super) fn lines(keys: &[Bytes]) -> Bytes {
    let mut lines = String::new();
    for key in keys {
        for part in key.utf8_chunks() {
            for letter in part.valid().chars() {
                match letter.is_control() || letter == '%' {
                    true => letter.to_string().bytes().for_each(|byte| lines += &format!("%{byte:02X}")),
                    false => lines.push(letter),
                }
            }
            part.invalid().iter().for_each(|byte| lines += &format!("%{byte:02X}"));
        }
        lines.push('\n');
    }
    lines.into()
}

/// A name and its value.
pub(super) type Pair = (Vec<u8>, Vec<u8>);

/// The pairs of a form or a query, in order.
pub(super) fn pairs(form: &[u8]) -> Result<Vec<Pair>, Failed> {
    let pair = |pair: &[u8]| {
        let end = pair.iter().position(|&byte| byte == b'=').unwrap_or(pair.len());
        let value = pair.get(end + 1..).unwrap_or_default();
        Ok((decoded_field(&pair[..end], "a name")?, decoded_field(value, "a value")?))
    };
    form.split(|&byte| byte == b'&').filter(|part| !part.is_empty()).map(pair).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_list_has_one_key_per_line_whatever_its_bytes() {
        let keys = ["a/b", "100%", "two\nlines", "ü"].map(Bytes::from);
        assert_eq!(lines(&keys), "a/b\n100%25\ntwo%0Alines\nü\n");
        assert_eq!(lines(&[Bytes::from_static(b"a\xff\0")]), "a%FF%00\n");
        assert_eq!(lines(&[]), "");
    }

    fn in_path(path: &str) -> Result<Bytes, String> {
        path_key(&path.parse().unwrap(), "/get/").map_err(|failed| failed.message)
    }

    #[test]
    fn keys_are_read_from_paths() {
        for (path, key) in [
            ("/get/a", "a"),
            ("/get/a/b", "a/b"),
            ("/get/a%20b+c", "a b+c"),
            ("/get/%c3%BC", "ü"),
            ("/get/%2E%2e%2Fetc", "../etc"),
            ("/get/a%2F%2Fb", "a//b"),
            ("/get/...", "..."),
            ("/get/a%3Fb", "a?b"),
            ("/get/", ""),
        ] {
            assert_eq!(in_path(path), Ok(key.to_owned().into()), "{path}");
        }
    }

    #[test]
    fn an_invalid_path_has_an_error_that_says_how_to_write_it() {
        for (path, word) in [
            ("/get/..", "%2F"),
            ("/get/a/../b", "%2F"),
            ("/get/a/%2E%2e", "%2F"),
            ("/get/./a", "%2F"),
            ("/get//a", "%2F"),
            ("/get/a/", "%2F"),
            ("/get/a?b", "%3F"),
            ("/get/a?", "%3F"),
            ("/get/%", "%25"),
            ("/get/%4", "%25"),
            ("/get/%zz", "%25"),
            ("/get/%+1", "%25"),
            ("/get/%ff", "UTF-8"),
            ("/get/a%00", "NUL"),
        ] {
            let refused = in_path(path).unwrap_err();
            assert!(refused.contains(word), "{path}: {refused}");
        }
    }

    #[test]
    fn the_pairs_of_a_form_are_read_in_order() {
        let read = |form: &str| {
            let text = |bytes| String::from_utf8(bytes).unwrap();
            let pairs = pairs(form.as_bytes()).map_err(|failed| failed.message)?;
            Ok::<_, String>(pairs.into_iter().map(|(k, v)| (text(k), text(v))).collect::<Vec<_>>())
        };
        let pair = |key: &str, value: &str| (key.to_owned(), value.to_owned());
        assert_eq!(read("test=lol&msg=a+b%21"), Ok(vec![pair("test", "lol"), pair("msg", "a b!")]));
        assert_eq!(read("a=1&&a=2&"), Ok(vec![pair("a", "1"), pair("a", "2")]));
        assert_eq!(read("a=b=c"), Ok(vec![pair("a", "b=c")]));
        assert_eq!(read("a&=b"), Ok(vec![pair("a", ""), pair("", "b")]));
        assert_eq!(read(""), Ok(Vec::new()));
        assert!(read("a=%").unwrap_err().contains("%25"));
        assert!(read("%f=a").unwrap_err().contains("%25"));
    }

    proptest! {
        #[test]
        fn decoding_reverses_encoding(bytes in proptest::collection::vec(any::<u8>(), 0..64), plus: bool) {
            let encoded: String = bytes.iter().map(|byte| format!("%{byte:02X}")).collect();
            let decode = if plus { decoded_field } else { decoded };
            prop_assert_eq!(decode(encoded.as_bytes(), "it").unwrap(), bytes);
        }

        #[test]
        fn any_bytes_are_decoded_or_refused(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            if let Ok(pairs) = pairs(&bytes) {
                prop_assert!(pairs.len() <= bytes.len());
            }
        }
    }
}
