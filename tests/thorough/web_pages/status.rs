//! The page of the ring while nodes fail.

use crate::rig::Rig;
use serde_json::json;

/// The states in the table of nodes, sorted.
const STATES: &str =
    "[...nodes.querySelectorAll('td[data-label=state]')].map(cell => cell.textContent).sort()";

const SEVERITY: &str = "headline.firstChild.classList[1]";
const COLOUR: &str = "getComputedStyle(headline.querySelector('span')).color";

#[test]
fn rows_show_the_present_state_while_an_address_is_selected() {
    let rig = Rig::for_browser();
    let mut nodes = rig.ring_of(3);
    let at = nodes[0].address();
    let Some(mut browser) = rig.browser(&format!("http://{at}/")) else { return };
    browser.until(STATES, json!(["up", "up", "up"]));
    let selected = nodes[1].address();
    browser.run(&format!(
        "const texts = [...nodes.querySelectorAll('tbody th')].flatMap(cell => [...cell.childNodes]);
        const address = texts.find(text => text.data?.startsWith('{selected} '));
        getSelection().setBaseAndExtent(address, 0, address, {})",
        selected.len()
    ));
    nodes[1].kill();
    nodes[2].kill();
    browser.until(&format!("{STATES}.filter(state => state == 'up').length"), json!(1));
    browser.until(SEVERITY, json!("bad"));
    assert_eq!(browser.run("getSelection().toString()"), json!(selected));

    nodes[0].kill();
    browser.until(STATES, json!(["unknown", "unknown", "unknown"]));
}

#[test]
fn a_node_that_is_down_changes_the_colour_and_the_headline_of_a_ring_on_one_machine() {
    let rig = Rig::for_browser();
    let mut nodes = rig.ring_of(3);
    let Some(mut browser) = rig.browser(&format!("http://{}/", nodes[0].address())) else { return };
    browser.until("doctor.textContent.includes('run on one machine')", json!(true));
    let while_severity_is =
        |severity: &str| format!("{SEVERITY} == '{severity}' && (window.{severity} = {COLOUR}) > ''");
    browser.until(&while_severity_is("advice"), json!(true));
    nodes[1].kill();
    browser.until("headline.textContent.startsWith('1 node down')", json!(true));
    browser.until(&while_severity_is("fair"), json!(true));
    assert_ne!(browser.run("advice"), browser.run("fair"));
}
