//! Locks on the page of keys.

use super::{OF_LOCK, follow};
use crate::rig::Rig;
use crate::rig::http::ask;
use serde_json::json;
use std::sync::Arc;

/// Each row of the list, as its name and its state.
const ROWS: &str = "[...keys.children].map(row => `${row.firstChild.text}: ${row.lastChild.textContent}`)";

const BUTTONS: &str = "[...actions.querySelectorAll('button')].filter(button => button.checkVisibility())
    .map(button => button.textContent)";

/// Answers each question of the page with yes, and keeps it in `asked`.
const AGREE: &str = "confirm = question => Boolean(window.asked = question)";

#[test]
fn unlock_gives_a_lock_to_its_waiter_only_after_the_holder_has_stopped() {
    let rig = Rig::for_browser();
    let nodes = rig.ring_of(1);
    let at = nodes[0].address();
    let client = Arc::new(rig.client(std::slice::from_ref(&at)));
    let hour = "1h".parse().unwrap();
    let Some(mut browser) = rig.browser(&format!("http://{at}/keys#locks")) else { return };
    browser.until("listed.textContent.startsWith('Locks: 0')", json!(true));
    let first = rig.wait(client.lock_with_text("job", hour, "<b>Ann")).unwrap();
    let waiter = rig.runtime().spawn(async move { client.lock_with_text("job", hour, "Bob").await });
    browser.until(ROWS, json!(["job: <b>Ann · 1 waiting"]));

    follow(&mut browser, "job");
    browser.until(BUTTONS, json!(["Unlock"]));
    browser.run(AGREE);
    browser.click("unlock");
    rig.wait(first.lost());
    browser.until(ROWS, json!(["job: broken: <b>Ann · 1 waiting"]));
    assert!(!waiter.is_finished(), "the first holder still runs");

    rig.wait(first.release());
    let _second = rig.wait(waiter).unwrap().unwrap();
    browser.until(ROWS, json!(["job: Bob"]));
}

#[test]
fn deleting_a_lock_warns_and_the_list_shows_its_next_holder() {
    let rig = Rig::for_browser();
    let nodes = rig.ring_of(1);
    let at = nodes[0].address();
    let put = |key: &str, headers: &[&str], holder: &str| {
        let value = format!("{:032x} {holder}", 7);
        ask(&at, &format!("PUT /v1/kv/{key}?ttl=1h"), headers, value.as_bytes()).unwrap();
    };
    put("job", OF_LOCK, "Ann");
    put("old", &[], "a client that sets no content type");
    let Some(mut browser) = rig.browser(&format!("http://{at}/keys#locks&key=job")) else { return };
    browser.until(ROWS, json!(["job: Ann"]));
    browser.run(AGREE);
    browser.click("unlock");
    browser.until(&format!("!actions.disabled && {BUTTONS}"), json!(["Delete"]));
    browser.run("document.getElementById('delete').click()");
    browser.until("asked.includes('two holders')", json!(true));
    browser.until(ROWS, json!(["job: free"]));
    put("job", OF_LOCK, "Bob");
    browser.until(ROWS, json!(["job: Bob"]));

    browser.run("opened.value = 'old'; opening.requestSubmit()");
    browser.click("document.getElementById('delete')");
    browser.until("asked.includes('two holders')", json!(false));
    browser.until("facts.textContent.includes('has no value')", json!(true));
    // The searches have seen another value under this key.
    put("old", OF_LOCK, "Cid");
    browser.until(ROWS, json!(["job: Bob", "old: Cid"]));
}
