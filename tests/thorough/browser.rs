//! Headless Chromium, which a test controls through its debugging protocol.

use crate::rig::{Rig, not_tested, until};
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Command, Stdio};

/// A browser with one page. It is killed when this is dropped.
pub(crate) struct Browser {
    process: Child,
    answers: BufReader<ChildStdout>,
    /// Names the page in calls, once the test has attached to it.
    session: Value,
}

/// A point in the window, in pixels.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) struct Point {
    x: f64,
    y: f64,
}

impl Rig {
    /// Surroundings for a story with a browser: this thread and all that it starts get a network of their own.
    ///
    /// Chromium aborts its requests whenever an interface of its machine changes, and other tests add bridges. Where
    /// this test may not make a network, those may not either.
    pub(crate) fn for_browser() -> Self {
        #[cfg(target_os = "linux")]
        enter_own_network();
        Rig::new()
    }

    /// Opens a page. Prints a note and returns `None` if Chromium is not installed.
    pub(crate) fn browser(&self, page: &str) -> Option<Browser> {
        if let Err(why) = Command::new("chromium").arg("--version").output() {
            not_tested(&format!("a page in a real browser: chromium: {why}"));
            return None;
        }
        // The protocol uses the files 3 and 4.
        let mut command = Command::new("sh");
        command.args(["-c", "exec chromium \"$@\" 3<&0 4>&1 >/dev/null", "sh", "--remote-debugging-pipe"]);
        command.args(["--headless", "--disable-gpu", "--no-first-run", "--disable-background-networking"]);
        command.args(["--disable-component-update", "--disable-sync"]);
        command.arg(format!("--user-data-dir={}", self.folder().join("profile").display()));
        // Chromium does not start as root with its sandbox.
        if rustix::process::geteuid().is_root() {
            command.arg("--no-sandbox");
        }
        command.arg(page).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut process = command.spawn().unwrap();
        Some(Browser {
            answers: BufReader::new(process.stdout.take().unwrap()),
            process,
            session: Value::Null,
        })
    }
}

/// Moves this thread into a new network namespace that has only loopback, if it may.
#[cfg(target_os = "linux")]
fn enter_own_network() {
    use rustix::thread::{LinkNameSpaceType::Network, move_into_link_name_space};
    use std::os::fd::AsFd;
    let mut command = Command::new("unshare");
    command.args(["--net", "sh", "-c", "ip link set lo up && echo && exec cat"]);
    let Ok(mut maker) = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()
    else {
        return;
    };
    if BufReader::new(maker.stdout.take().unwrap()).read_line(&mut String::new()).unwrap() > 0 {
        let space = std::fs::File::open(format!("/proc/{}/ns/net", maker.id())).unwrap();
        move_into_link_name_space(space.as_fd(), Some(Network)).unwrap();
    }
    // This closes its stdin, so it ends.
    maker.wait().unwrap();
}

impl Browser {
    /// Runs JavaScript in the page, and returns its value or its exception.
    pub(crate) fn run(&mut self, script: &str) -> Value {
        self.attach();
        let ran = self.call("Runtime.evaluate", json!({ "expression": script, "returnByValue": true }));
        ran["result"].get("value").cloned().unwrap_or(ran)
    }

    /// Waits until an expression has this value.
    #[track_caller]
    pub(crate) fn until(&mut self, expression: &str, expected: Value) {
        until(format_args!("{expression} is {expected}"), || match self.run(expression) {
            value if value == expected => Ok(()),
            value => Err(value),
        });
    }

    /// Gives the window this size, in pixels.
    pub(crate) fn resize(&mut self, width: u32, height: u32) {
        self.attach();
        let metrics = json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        self.call("Emulation.setDeviceMetricsOverride", metrics);
        self.until("[innerWidth, innerHeight]", json!([width, height]));
    }

    /// Loads the page again, and waits until the old one is gone.
    pub(crate) fn reload(&mut self) {
        self.run("window.isOldPage = true; location.reload()");
        self.until("!window.isOldPage && document.readyState", json!("complete"));
    }

    /// Waits until nothing hides or covers the middle of an element, and returns that point of the window.
    #[track_caller]
    pub(crate) fn sees(&mut self, element: &str) -> Point {
        let script = format!(
            "{{
                const element = {element};
                const box = element.getBoundingClientRect();
                const middle = [box.x + box.width / 2, box.y + box.height / 2];
                element.contains(document.elementFromPoint(...middle)) ? middle : box.toJSON()
            }}"
        );
        until(format_args!("{element} is in view"), || {
            let found = self.run(&script);
            let point = found[0].as_f64().zip(found[1].as_f64());
            point.map(|(x, y)| Point { x, y }).ok_or(found)
        })
    }

    /// Clicks with the mouse, on whatever is at this point now.
    pub(crate) fn click_at(&mut self, Point { x, y }: Point) {
        for kind in ["mousePressed", "mouseReleased"] {
            let event = json!({ "type": kind, "x": x, "y": y, "button": "left", "clickCount": 1 });
            self.call("Input.dispatchMouseEvent", event);
        }
    }

    /// Scrolls to an element as soon as it is shown, and clicks it with the mouse.
    #[track_caller]
    pub(crate) fn click(&mut self, element: &str) {
        self.until(&format!("{element}.checkVisibility()"), json!(true));
        self.run(&format!("{element}.scrollIntoView({{ block: 'nearest' }})"));
        let point = self.sees(element);
        self.click_at(point);
    }

    /// Makes further calls go to the page.
    fn attach(&mut self) {
        if !self.session.is_null() {
            return;
        }
        let page = until("the browser has a page", || {
            let all = self.call("Target.getTargets", json!({}));
            let page = all["targetInfos"].as_array()?.iter().find(|target| target["type"] == "page")?;
            Some(page["targetId"].clone())
        });
        let mut attached = self.call("Target.attachToTarget", json!({ "targetId": page, "flatten": true }));
        self.session = attached["sessionId"].take();
    }

    fn call(&mut self, method: &str, parameters: Value) -> Value {
        let mut call = json!({ "id": 1, "method": method, "params": parameters });
        if !self.session.is_null() {
            call["sessionId"] = self.session.clone();
        }
        self.process.stdin.as_mut().unwrap().write_all(format!("{call}\0").as_bytes()).unwrap();
        let mut messages =
            (&mut self.answers).split(0).map(|it| serde_json::from_slice::<Value>(&it.unwrap()).unwrap());
        // Events have no id.
        messages.find(|message| message["id"] == 1).expect("the browser runs")["result"].take()
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _gone_already = self.process.kill();
        let _reaped = self.process.wait();
    }
}
