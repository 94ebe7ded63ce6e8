//! `storectl demo --group`: workers that divide the shards of a group, while they come, leave and are killed.

use super::{SCENE, Stage, signal_to};
use crate::cli::{Exit, Failure};
use rustix::process::Signal;
use std::collections::VecDeque;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Instant;
use thrifty_client::client::{Client, GroupTable, Router};
use thrifty_core::ring::node::Address;
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

const GROUP: &str = "demo";

const LEASE: &str = "3s";

/// The running workers, the oldest first. They are killed when this is dropped.
struct Workers<'a> {
    peer: &'a Address,
    stage: &'a Stage,
    router: Router,
    running: VecDeque<(String, Child)>,
    started: u32,
}

/// Workers come and go until this is dropped.
pub(super) async fn perform(client: &Arc<Client>, peer: &Address, stage: &Stage) -> Result<!, Failure> {
    let mut workers =
        Workers { peer, stage, router: client.router(GROUP).await?, running: VecDeque::new(), started: 0 };
    workers.start().await?;
    workers.start().await?;
    loop {
        workers.start().await?;
        workers.stop(Signal::KILL, &format!("was killed, and its lease of {LEASE} ran out")).await?;
        workers.start().await?;
        workers.stop(Signal::TERM, "left").await?;
    }
}

impl Workers<'_> {
    async fn start(&mut self) -> Result<(), Failure> {
        self.started += 1;
        let name = format!("worker-{}", self.started);
        self.running.push_back((name.clone(), self.spawn(&name)?));
        self.settle(&format!("{name} joined")).await
    }

    fn spawn(&self, name: &str) -> Result<Child, Failure> {
        let mut command = Command::new(std::env::current_exe().unwrap_or_else(|_| "storectl".into()));
        command.arg0("storectl").args([
            "--peer",
            self.peer.as_str(),
            "group",
            "run",
            GROUP,
            "--lease",
            LEASE,
        ]);
        // `cat` ends when its input is closed, so it doesn't outlive a worker that is killed.
        super::set_apart(command.args(["--name", name, "--", "cat"]))
            .stdin(Stdio::piped())
            .stderr(Stdio::null());
        command
            .spawn()
            .map_err(|error| Failure::new(Exit::Unavailable, format!("can't start a worker: {error}")))
    }

    async fn stop(&mut self, signal: Signal, what: &str) -> Result<(), Failure> {
        let Some((name, process)) = self.running.pop_front() else { return Ok(()) };
        signal_to(&process, signal);
        self.settle(&format!("{name} {what}")).await
    }

    /// Does what a supervisor would. A worker ends if it can't join in time, as on a busy machine.
    fn restart_ended(&mut self) -> Result<(), Failure> {
        for at in 0..self.running.len() {
            if let Ok(Some(status)) = self.running[at].1.try_wait() {
                self.stage.say(&format!("{} has ended ({status}): starting it again", self.running[at].0));
                self.running[at].1 = self.spawn(&self.running[at].0)?;
            }
        }
        Ok(())
    }

    /// How many shards each running worker has.
    fn shares(&self, table: &GroupTable) -> Vec<usize> {
        let shares = table.shares();
        self.running.iter().map(|(name, _)| shares.get(name.as_str()).map_or(0, Vec::len)).collect()
    }

    /// Waits until the running workers have equal shares, and says how they got there.
    async fn settle(&mut self, why: &str) -> Result<(), Failure> {
        let (before, begun) = (self.router.table(), Instant::now());
        let (table, shares) = loop {
            let table = self.router.table();
            let (shares, all) = (self.shares(&table), table.shards() as usize);
            if all > 0
                && shares.iter().sum::<usize>() == all
                && shares.iter().all(|it| *it >= all / shares.len())
            {
                break (table, shares);
            }
            if timeout(SCENE, self.router.changed()).await.is_err() {
                self.restart_ended()?;
            }
        };
        let moved = (0..table.shards()).filter(|shard| before.holder(*shard) != table.holder(*shard)).count();
        let took = begun.elapsed().as_millis();
        self.stage
            .say(&format!("{why}: {moved} shards moved within {took} ms, and the shares are {shares:?}"));
        sleep(SCENE).await;
        Ok(())
    }
}
