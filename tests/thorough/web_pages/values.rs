//! The open key on the page of keys: how its value is shown, and its editor.

use super::{follow, link};
use crate::rig::Rig;
use crate::rig::http::ask;
use serde_json::{Map, Value, json};

/// A JSON object of 20 fields that all have this text.
fn twenty_fields(text: &str) -> String {
    let fields: Map<_, _> = (0..20).map(|field| (format!("field{field}"), Value::from(text))).collect();
    Value::from(fields).to_string()
}

#[test]
fn saving_twice_overwrites_nothing_and_the_warning_is_beside_the_buttons() {
    let rig = Rig::for_browser();
    let nodes = rig.ring_of(1);
    let at = nodes[0].address();
    let put = |text: &str| ask(&at, "PUT /v1/kv/config", &[], twenty_fields(text).as_bytes()).unwrap();
    let get = || ask(&at, "GET /v1/kv/config", &[], b"").unwrap();
    let Some(mut browser) = rig.browser(&format!("http://{at}/keys#key=config")) else { return };
    for (width, height) in [(1280, 720), (360, 640)] {
        browser.resize(width, height);
        put("first");
        browser.until("value.textContent.includes('first')", json!(true));
        browser.click("change");
        browser.run("editor.value = 'mine'; save.scrollIntoView({ block: 'end' })");
        let save = browser.sees("save");
        put("theirs");
        browser.until("value.textContent.includes('theirs')", json!(true));
        assert_eq!(browser.sees("save"), save, "the button stays under the pointer");

        let refused = "!actions.disabled && said.textContent.includes('nothing was done')";
        for _click in 0..2 {
            browser.run("said.textContent = ''");
            browser.click("save");
            browser.until(refused, json!(true));
            for shown in ["said", "conflict", "save", "overwrite"] {
                browser.sees(shown);
            }
        }
        assert_eq!(get().text(), twenty_fields("theirs"));

        browser.click("overwrite");
        browser.until("editor.hidden && value.textContent + messages.textContent.trim()", json!("mine"));
        assert_eq!(get().text(), "mine");
    }

    browser.click("change");
    ask(&at, "DELETE /v1/kv/config", &[], b"").unwrap();
    browser.until("!overwrite.hidden && overwrite.textContent", json!("Create again"));
    browser.click("overwrite");
    browser.until("editor.hidden && value.textContent", json!("mine"));
}

#[test]
fn binary_values_are_shown_as_hex_and_a_switch_changes_that() {
    let rig = Rig::for_browser();
    let nodes = rig.ring_of(1);
    let at = nodes[0].address();
    let put = |key: &str, headers: &[&str], value: &[u8]| {
        assert_eq!(ask(&at, &format!("PUT /v1/kv/{key}"), headers, value).unwrap().status, 204);
    };
    put("number", &[], b"\0\0\0*");
    put("message", &["content-type: application/x-protobuf"], b"<b>");
    put("lines", &["content-type: text/plain"], b"a\tb\n");
    put("long", &[], &[0; 4097]);
    let mut connection = crate::rig::redis::connect(&nodes[0]);
    redis::cmd("HSET").arg("hash").arg("count").arg(b"\0\0\0*").exec(&mut connection).unwrap();
    let Some(mut browser) = rig.browser(&format!("http://{at}/keys")) else { return };
    for (key, first, switch, second) in [
        ("number", "00 00 00 2a", "asText", r"\x00\x00\x00*"),
        ("message", "3c 62 3e", "asText", "<b>"),
        ("lines", "a\tb\n", "asHex", "61 09 62 0a"),
    ] {
        follow(&mut browser, key);
        browser.until("value.textContent", json!(first));
        browser.click(switch);
        browser.until("value.textContent", json!(second));
    }
    put("lines", &[], b"c");
    browser.until("value.textContent", json!("63"));

    follow(&mut browser, "long");
    browser.until("change.hidden && rest.textContent", json!("More (1 byte left)"));
    browser.click("rest");
    browser.until(r"rest.hidden && value.textContent.split(/\s/).length", json!(4097));

    follow(&mut browser, "hash");
    browser.until("value.querySelector('tbody').textContent", json!(r"count\x00\x00\x00*"));
}

#[test]
fn a_value_that_changes_keeps_its_scroll_position_and_selection() {
    let rig = Rig::for_browser();
    let nodes = rig.ring_of(1);
    let at = nodes[0].address();
    let mut connection = crate::rig::redis::connect(&nodes[0]);
    let mut set = |field: &str, value: &str| {
        redis::cmd("HSET").arg("hash").arg(field).arg(value).exec(&mut connection).unwrap();
    };
    for field in 100..200 {
        set(&format!("f{field}"), "old");
    }
    let Some(mut browser) = rig.browser(&format!("http://{at}/keys#key=hash")) else { return };
    browser.resize(1280, 900);
    let cell = "[...value.querySelectorAll('td')].find(cell => cell.textContent == 'f170')";
    browser.until(&format!("Boolean({cell})"), json!(true));
    browser.run(&format!(
        "{cell}.scrollIntoView({{ block: 'center' }}); getSelection().selectAllChildren({cell})"
    ));
    let position = browser.sees(cell);
    set("f170", "new");
    browser.until(&format!("{cell}.nextSibling.textContent"), json!("new"));
    assert_eq!(browser.sees(cell), position);

    // The page begins a new watch when its tab is shown again.
    browser.run("document.dispatchEvent(new Event('visibilitychange'))");
    set("f171", "newer");
    browser.until("value.textContent.includes('newer')", json!(true));
    assert_eq!(browser.sees(cell), position);
    assert_eq!(browser.run("getSelection().toString()"), json!("f170"));

    let put = |line: &str| ask(&at, "PUT /v1/kv/hash", &[], line.repeat(200).as_bytes()).unwrap();
    put("old\n");
    browser.until("value.textContent.startsWith('old')", json!(true));
    browser.run("value.firstChild.scrollTop = 1000");
    put("new\n");
    browser.until("value.textContent.startsWith('new') && value.firstChild.scrollTop", json!(1000));
}

#[test]
fn tapping_a_key_in_a_narrow_window_brings_its_value_into_view() {
    let rig = Rig::for_browser();
    let nodes = rig.ring_of(1);
    let at = nodes[0].address();
    for key in 10..60 {
        ask(&at, &format!("PUT /v1/kv/k{key}"), &[], format!("value {key}").as_bytes()).unwrap();
    }
    let Some(mut browser) = rig.browser(&format!("http://{at}/keys")) else { return };
    browser.resize(360, 640);
    // The last tap is on the key that is open already.
    for key in [50, 51, 51] {
        browser.click(&link(&format!("k{key}")));
        browser.until("value.textContent", json!(format!("value {key}")));
        browser.sees("value");
    }
    browser.reload();
    browser.until("listed.textContent.startsWith('Listed') && value.textContent", json!("value 51"));
    browser.sees("value");
    assert_eq!(browser.run("document.documentElement.scrollWidth > innerWidth"), json!(false));
    browser.click(&link("Close"));
    browser.until("shown.hidden", json!(true));
}

#[test]
fn a_large_collection_is_shown_in_parts_and_cannot_be_edited() {
    let rig = Rig::for_browser();
    let nodes = rig.ring_of(1);
    let at = nodes[0].address();
    let mut connection = crate::rig::redis::connect(&nodes[0]);
    for first in (0..1100).step_by(100) {
        let fields = Vec::from_iter((first..first + 100).map(|field| (field, "v".repeat(1000))));
        redis::cmd("HSET").arg("large").arg(fields).exec(&mut connection).unwrap();
    }
    let Some(mut browser) = rig.browser(&format!("http://{at}/keys")) else { return };
    browser.until("keys.querySelector('small').textContent", json!("hash of Redis · more than 1 MiB"));
    follow(&mut browser, "large");
    let names = "[...value.querySelectorAll('td:first-child')].map(cell => cell.textContent)";
    browser.until("part.textContent", json!("Part 1 of 1,100 fields, in no order."));
    browser.until("[change.hidden, previousPart.disabled]", json!([true, true]));
    browser.run(&format!("window.first = {names}; nextPart.click()"));
    browser.until("part.textContent", json!("Part 2 of 1,100 fields, in no order."));
    browser.until(&format!("{names}.filter(name => !first.includes(name)).length"), json!(200));
    connection.say("HSET large another field");
    browser.until("part.textContent", json!("Part 2 of 1,101 fields, in no order."));
    connection.say("SET large small");
    browser.until("[parts.hidden, value.textContent]", json!([true, "small"]));
}

#[test]
fn a_content_type_that_only_looks_like_that_of_a_collection_is_a_plain_value() {
    let rig = Rig::for_browser();
    let nodes = rig.ring_of(1);
    let at = nodes[0].address();
    let Some(mut browser) = rig.browser(&format!("http://{at}/keys#key=odd")) else { return };
    for content_type in ["x-thrifty-0/large-hash", "x-thrifty-0/list"] {
        let header = format!("content-type: {content_type}");
        ask(&at, "PUT /v1/kv/odd", &[&header], content_type.as_bytes()).unwrap();
        browser.until("value.textContent", json!(content_type));
    }
}

#[test]
fn a_large_list_or_stream_is_shown_in_its_order() {
    let rig = Rig::for_browser();
    let nodes = rig.ring_of(1);
    let mut connection = crate::rig::redis::connect(&nodes[0]);
    let mut all = redis::pipe();
    for number in 1..=1100 {
        let text = format!("{number:01000}");
        all.rpush("list", &text).cmd("XADD").arg("stream").arg(number).arg("field").arg(&text);
    }
    all.exec(&mut connection).unwrap();
    let Some(mut browser) = rig.browser(&format!("http://{}/keys", nodes[0].address())) else { return };
    let first_row =
        "[...value.querySelector('tbody tr')?.cells ?? []].map(cell => cell.textContent.slice(-5))";
    for (key, count, row) in
        [("list", "elements", ["200", "00201"]), ("stream", "entries", ["200-0", "00200"])]
    {
        follow(&mut browser, key);
        browser.until("part.textContent", json!(format!("Part 1 of 1,100 {count}.")));
        browser.run("nextPart.click()");
        browser.until(first_row, json!(row));
    }
}
