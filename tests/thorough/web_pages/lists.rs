//! A long list on the page of keys.

use super::{follow, link};
use crate::browser::Browser;
use crate::rig::Rig;
use crate::rig::http::ask;
use serde_json::json;

const ROWS: &str = "listed.textContent.startsWith('Listed') && keys.children.length";

/// The name in the first row that is in view.
const TOP_ROW: &str = "[...keys.children].find(row => row.offsetTop + row.offsetHeight > keys.scrollTop).firstChild.textContent";

/// Stores the keys `k0000` to `k0999`.
fn fill(address: &str) {
    for hundred in 0..10 {
        let put = |key| json!({ "put": { "key": format!("k{hundred:02}{key:02}"), "value": "v" } });
        let batch = json!({ "items": Vec::from_iter((0..100).map(put)) });
        let stored = ask(address, "POST /v1/batch", &[], batch.to_string().as_bytes()).unwrap();
        assert_eq!(stored.text().matches("\"status\":204").count(), 100, "{}", stored.text());
    }
}

/// Makes the page's requests fail until it runs `fetch = send`.
fn cut_network(browser: &mut Browser) {
    browser.run("window.send = fetch; fetch = () => Promise.reject()");
}

#[test]
fn a_reload_and_going_back_return_to_the_same_rows() {
    let rig = Rig::for_browser();
    let nodes = rig.ring_of(1);
    let at = nodes[0].address();
    fill(&at);
    ask(&at, "PUT /v1/kv/k0705/inner", &[], b"v").unwrap();
    let Some(mut browser) = rig.browser(&format!("http://{at}/keys")) else { return };
    browser.resize(1280, 900);
    for rows in [200, 400, 600] {
        browser.until(ROWS, json!(rows));
        browser.click("more");
    }
    browser.until(ROWS, json!(800));
    browser.run(&format!("keys.scrollTop = {}.parentElement.offsetTop + 5", link("k0698")));
    browser.click(&link("k0700"));
    let position =
        format!("[{ROWS}, {TOP_ROW}, keys.querySelector('[aria-current]').text, value.textContent]");
    let expected = json!([800, "k0698", "k0700", "v"]);
    browser.until(&position, expected.clone());

    // A new key above must not move the view.
    ask(&at, "PUT /v1/kv/a", &[], b"v").unwrap();
    browser.reload();
    browser.until(&position, expected.clone());

    follow(&mut browser, "k0705/");
    browser.until(ROWS, json!(2));
    browser.run("history.back()");
    browser.until(&position, expected.clone());

    follow(&mut browser, "Ring");
    browser.until("document.title.startsWith('Ring') && document.readyState", json!("complete"));
    browser.run("history.back()");
    browser.until(&position, expected);

    browser.run("search.requestSubmit()");
    browser.until(&format!("[{ROWS}, {TOP_ROW}]"), json!([200, "a"]));
}

#[test]
fn a_link_to_a_key_lists_up_to_its_row() {
    let rig = Rig::for_browser();
    let nodes = rig.ring_of(1);
    let at = nodes[0].address();
    fill(&at);
    let Some(mut browser) = rig.browser(&format!("http://{at}/keys#key=k0700")) else { return };
    browser.resize(1280, 900);
    browser.until(ROWS, json!(800));
    browser.sees(&link("k0700"));
}

#[test]
fn a_list_continues_after_an_error() {
    let rig = Rig::for_browser();
    let nodes = rig.ring_of(1);
    let at = nodes[0].address();
    fill(&at);
    let Some(mut browser) = rig.browser(&format!("http://{at}/keys")) else { return };
    browser.until(ROWS, json!(200));
    let failed = "listed.textContent.includes('does not answer') && more.textContent";
    cut_network(&mut browser);
    browser.click("more");
    browser.until(failed, json!("Try again"));
    browser.run("fetch = send");
    browser.click("more");
    browser.until(&format!("[{ROWS}, keys.lastChild.firstChild.text]"), json!([400, "k0399"]));

    cut_network(&mut browser);
    browser.run("prefix.value = 'k09'; search.requestSubmit()");
    browser.until(failed, json!("Try again"));
    browser.run("fetch = send");
    browser.click("more");
    browser.until(&format!("[{ROWS}, more.hidden]"), json!([101, true]));
}
