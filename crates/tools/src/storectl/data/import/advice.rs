//! Files of other programs: names their format, and how to import them.

/// What to do with a line that isn't in the format of `storectl export`, if it looks like one of these.
pub(super) fn for_line(line: &[u8]) -> Option<&'static str> {
    let line = String::from_utf8_lossy(line);
    let has = |names: &[&str]| names.iter().any(|name| line.contains(&format!("\"{name}\":")));
    let advice = if line.starts_with("\u{1f}\u{fffd}") {
        "this file is compressed: convert it with `gunzip < FILE`"
    } else if line.starts_with(['\u{fffd}', '\0']) {
        "this is no text in UTF-8. Some programs of Windows write UTF-16: convert it with `iconv -f UTF-16 -t UTF-8 FILE`"
    } else if line.starts_with("REDIS0") {
        "this is a dump of Redis: start a Redis with it, and use --from redis://HOST:PORT"
    } else if has(&["kvs", "create_revision", "mod_revision"]) {
        "this is from `etcdctl get -w json`: use --from etcd"
    } else if has(&["flags", "lock_index"]) {
        "this is from `consul kv export`: use --from consul"
    } else if line.starts_with('[') {
        "this is a list in JSON: use --from consul if it is from `consul kv export`, or else convert it with \
         `jq -c '.[]' FILE`"
    } else if line == "{" {
        "each object has to be on one line: convert it with `jq -c . FILE`"
    } else if line.contains([',', ';', '\t']) && !line.contains(['{', '}']) {
        "this looks like CSV: use --from csv"
    } else {
        return None;
    };
    Some(advice)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_of_other_programs_are_recognized() {
        for (line, words) in [
            ("[", "jq -c '.[]'"),
            ("{", "jq -c . FILE"),
            ("key,value", "CSV"),
            (r#"{"header":{"revision":3},"kvs":[]}"#, "etcdctl"),
            (r#"{"key":"a","flags":0,"value":"eA=="}"#, "consul"),
        ] {
            assert!(for_line(line.as_bytes()).is_some_and(|advice| advice.contains(words)), "{line}");
        }
        assert!(for_line(b"\xff\xfe{\0").unwrap().contains("UTF-16"));
        assert!(for_line(b"\x1f\x8b\x08\0").unwrap().contains("gunzip"));
        for own in [r#"{"key":"a","value":"x"#, "a apple", r#"{"key":"flags","value":"kvs"}"#] {
            assert_eq!(for_line(own.as_bytes()), None, "{own}");
        }
    }
}
