//! A complete run: connects, stores the keys, warms up, measures and reports.

mod caller;
pub(crate) mod options;
mod progress;
pub(crate) mod random;
pub(crate) mod schedule;
pub(crate) mod workload;

use crate::cli::options::must_store;
use crate::cli::{Exit, Failure};
use crate::storebench::report::nodes::{self, History};
use crate::storebench::report::tally::Tally;
use crate::storebench::report::{self, Outcome};
use caller::{Caller, call};
use options::Load;
use parking_lot::Mutex;
use schedule::{Extent, Schedule};
use std::sync::Arc;
use std::time::Instant;
use thrifty_client::client::{Client, ClientConfig};
use tokio::task::{JoinHandle, JoinSet};
use workload::{Mode, Workload};

/// Runs a load against a ring and prints the result.
pub(crate) async fn run(load: Load, mode: Mode) -> Result<(), Failure> {
    if load.unary && !matches!(mode, Mode::Put | Mode::Get | Mode::Mix { .. }) {
        return Err(Failure::new(Exit::Usage, "--unary works only with put, get and mix"));
    }
    // A file that can't be written is reported before the measurement, not after it.
    load.report.as_deref().map(report::check).transpose()?;
    let (client, workload) = prepare(&load, mode).await?;
    let extent = load.requests.map_or(Extent::Time(load.seconds), Extent::Requests);
    let history = Arc::new(Mutex::new(History::default()));
    let began = Instant::now();
    let mut sampling = None;
    if load.report.is_some() {
        nodes::look(&client, &history, began).await;
        sampling = Some(tokio::spawn(nodes::sample(client.clone(), history.clone(), began)));
    }
    let outcome = Phase::start("measure", &load, &client, workload, extent).end().await?;
    let nodes = client.layout().members.len();
    report::print(&load, mode, nodes, &outcome)?;
    if let (Some(path), Some(sampling)) = (&load.report, sampling) {
        sampling.abort();
        // The nodes have counted more requests since the last look.
        nodes::look(&client, &history, began).await;
        let history = history.lock();
        report::write(path, &load, mode, nodes, &outcome, &history)?;
    }
    if outcome.tally.answered() == 0 {
        return Err(Failure::new(Exit::Unavailable, "no request succeeded"));
    }
    Ok(())
}

/// Connects, and if the options say so, stores the keys and warms up.
pub(crate) async fn prepare(load: &Load, mode: Mode) -> Result<(Arc<Client>, Arc<Workload>), Failure> {
    let workload = Arc::new(Workload::new(load, mode)?);
    let client = connect(load).await?;
    if load.preload {
        let (all, closed_loop) = (Extent::Requests(load.keys), Load { rate: None, ..load.clone() });
        let all = Phase::start("preload", &closed_loop, &client, Arc::new(workload.preload()), all);
        if let Some(example) = all.end().await?.tally.example {
            return Err(Failure::new(
                Exit::Unavailable,
                format!("not all keys could be stored first: {example}"),
            ));
        }
    }
    if !load.warmup.is_zero() {
        Phase::start("warm-up", load, &client, workload.clone(), Extent::Time(load.warmup)).end().await?;
    }
    Ok((client, workload))
}

/// A client with the settings of a load.
pub(crate) async fn connect(load: &Load) -> Result<Arc<Client>, Failure> {
    let config = ClientConfig {
        consistency: load.consistency.into(),
        fallback_to_one: false,
        timeout: load.connect.timeout(),
        connections: load.connections.into(),
        any_node: load.any_node,
        ..ClientConfig::default()
    };
    Ok(Arc::new(must_store(load.connect.client(config).await?)?))
}

/// A running phase: its callers and their results.
pub(crate) struct Phase {
    schedule: Arc<Schedule>,
    paced: bool,
    tally: Arc<Mutex<Tally>>,
    callers: JoinSet<()>,
    shown: JoinHandle<()>,
}

impl Phase {
    /// Starts the callers of the load, at its rate if it has one.
    pub(crate) fn start(
        name: &'static str,
        load: &Load,
        client: &Arc<Client>,
        workload: Arc<Workload>,
        extent: Extent,
    ) -> Self {
        let schedule = Schedule::start(extent, load.rate, load.callers);
        let shown = tokio::spawn(progress::show(name, schedule.clone()));
        let tally = Arc::new(Mutex::new(Tally::new(extent.time())));
        let mut callers = JoinSet::new();
        for seed in 0..load.callers {
            let caller = Caller::new(client, load);
            let (workload, schedule) = (workload.clone(), schedule.clone());
            callers.spawn(call(caller, workload, schedule, seed.into(), tally.clone()));
        }
        Phase { schedule, paced: load.rate.is_some(), tally, callers, shown }
    }

    /// Waits for the last answer.
    pub(crate) async fn end(mut self) -> Result<Outcome, Failure> {
        while let Some(one) = self.callers.join_next().await {
            one.map_err(|error| Failure::new(Exit::Unknown, format!("a caller failed: {error}")))?;
        }
        let tally = std::mem::replace(&mut *self.tally.lock(), Tally::new(None));
        let elapsed = self.schedule.began().elapsed();
        self.shown.abort();
        // Waiting for the aborted task makes sure that it has cleared its progress bar.
        let _ = self.shown.await;
        let limit = self.schedule.limit().filter(|_| self.paced);
        let unsent = limit.map(|limit| limit - self.schedule.taken());
        Ok(Outcome { tally, elapsed, unsent })
    }
}
