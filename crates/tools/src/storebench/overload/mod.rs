//! `storebench overload`: measures a ring that gets many times the requests that it can serve, and how soon it
//! recovers.
//!
//! A request is good if its answer arrives within the deadline, counted from when the request was sent. A request that
//! is cancelled at the deadline has an unknown outcome. The number of requests in progress is limited, so the offered
//! rate may be lower than intended. The report therefore includes the rate that was really sent.
//!
//! All three phases send single calls, so that their rates can be compared. A pipeline costs a node far less.

mod crowd;
mod frames;

use crate::cli::{self, Exit, Failure, notice};
use crate::storebench::TOOL;
use crate::storebench::load::options::{Load, ratio};
use crate::storebench::load::prepare;
use crate::storebench::load::workload::Mode;
use clap::Args;
use crowd::Counts;
use indicatif::HumanCount;
use parking_lot::Mutex;
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// Runs three phases of --seconds each. The first has --callers in a closed loop, whose rate is the peak. The second
/// sends far more requests than that. The third is like the first. Requests that are answered within --timeout count as
/// good.
#[derive(Args, Clone, Debug)]
pub(crate) struct Overload {
    #[command(flatten)]
    pub(crate) load: Load,

    /// The fraction of requests that are reads, from 0 to 1
    #[arg(long, value_name = "PART", default_value = "0", value_parser = ratio)]
    pub(crate) read_ratio: f64,

    /// The most requests in progress at the same time during the overload
    #[arg(long, value_name = "N", default_value_t = 20_000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub(crate) crowd: u32,

    /// The highest rate of the overload, as a multiple of the peak
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(crate) times: u32,
}

/// The ring must answer at least this fraction of its peak rate in time during the overload.
const GOOD: f64 = 0.8;

/// After the overload the ring must reach this fraction of its peak rate, within this time.
const NORMAL: f64 = 0.9;
const NORMAL_WITHIN: Duration = Duration::from_secs(10);

/// A rate that no ring reaches, in requests a second.
const UNLIMITED: f64 = 1e9;

/// The interval over which the rate is measured after the overload.
const WINDOW: Duration = Duration::from_millis(500);

/// The outcomes of one phase's requests, per second.
struct Rates {
    name: &'static str,
    asked: f64,
    good: f64,
    turned_away: f64,
    unavailable: f64,
    unknown: f64,
    other: f64,
    lost: u64,
}

impl Rates {
    fn of(name: &'static str, counts: Counts, time: Duration) -> Self {
        let rate = |count: u64| count as f64 / time.as_secs_f64();
        let Counts { good, turned_away, unavailable, unknown, other, lost } = counts;
        Rates {
            name,
            asked: rate(good + turned_away + unavailable + unknown + other),
            good: rate(good),
            turned_away: rate(turned_away),
            unavailable: rate(unavailable),
            unknown: rate(unknown),
            other: rate(other),
            lost,
        }
    }

    fn columns(&self) -> [(&'static str, f64); 6] {
        [
            ("asked", self.asked),
            ("good", self.good),
            ("turned_away", self.turned_away),
            ("unavailable", self.unavailable),
            ("unknown", self.unknown),
            ("other", self.other),
        ]
    }
}

/// The result of the test.
struct Verdict {
    phases: [Rates; 3],
    /// The time from the end of the overload until the ring was back to normal; `None` if it did not recover.
    back_after: Option<Duration>,
}

impl Verdict {
    fn ratio(&self) -> f64 {
        self.phases[1].good / self.phases[0].good
    }

    fn held(&self) -> bool {
        self.ratio() >= GOOD && self.back_after.is_some_and(|after| after <= NORMAL_WITHIN)
    }
}

/// Runs the three phases and prints the result. Fails if the ring did not hold.
pub(crate) async fn run(overload: Overload) -> Result<(), Failure> {
    let Overload { load, read_ratio, crowd, times } = &overload;
    if load.rate.is_some() || load.requests.is_some() || load.report.is_some() {
        return Err(Failure::new(
            Exit::Usage,
            "`overload` measures its own rate and takes no --rate, --requests or --report: give --seconds",
        ));
    }
    if load.connect.uses_tls() {
        return Err(Failure::new(Exit::Usage, "`overload` can't use TLS: measure a ring without it"));
    }
    let (client, workload) = prepare(load, Mode::Mix { read_ratio: *read_ratio }).await?;
    let layout = client.layout();
    let [peak, flood, after] = [(); 3].map(|()| Arc::new(Mutex::new(Counts::default())));
    let crowd_of = |limits, counts| crowd::prepare(load, &layout, &workload, limits, counts);
    let closed_loop = (load.callers, UNLIMITED);

    notice(TOOL, "peak");
    crowd_of(closed_loop, &peak)?.await?;
    let peak = Rates::of("peak", *peak.lock(), load.seconds);
    if peak.good == 0.0 {
        let text = "no request succeeded before the overload: see `storectl doctor`, or give fewer --callers";
        return Err(Failure::new(Exit::Unavailable, text));
    }

    let flooding = crowd_of((*crowd, peak.good * f64::from(*times)), &flood)?;
    let recovering = crowd_of(closed_loop, &after)?;
    notice(TOOL, "overload");
    let over = Instant::now() + load.seconds;
    let recovery = async {
        // This phase starts when the overload stops, while the crowd still waits for its last answers.
        sleep_until(over).await;
        let good = flood.lock().good;
        notice(TOOL, "after");
        let back = timeout(load.seconds, reaches(&after, peak.good * NORMAL));
        let (sent, back) = tokio::join!(recovering, back);
        sent.map(|()| (good, back.ok().map(|at| at - over)))
    };
    let ((), (good, back_after)) = tokio::try_join!(flooding, recovery)?;

    // The work that was done after the end of the overload doesn't count for it.
    let flood = Rates::of("overload", Counts { good, ..*flood.lock() }, load.seconds);
    let phases = [peak, flood, Rates::of("after", *after.lock(), load.seconds)];
    let verdict = Verdict { phases, back_after };
    cli::print(match load.json {
        true => as_json(&overload, layout.members.len(), &verdict),
        false => as_text(&overload, layout.members.len(), &verdict),
    })?;
    match verdict.held() {
        true => Ok(()),
        false => Err(Failure::new(Exit::Conflict, "the ring did not hold under overload")),
    }
}

/// Waits until the ring answers this many requests a second.
async fn reaches(counts: &Mutex<Counts>, rate: f64) -> Instant {
    let (mut at, mut before) = (Instant::now(), counts.lock().good);
    loop {
        sleep(WINDOW).await;
        let (now, answered) = (Instant::now(), counts.lock().good);
        if (answered - before) as f64 >= rate * (now - at).as_secs_f64() {
            return now;
        }
        (at, before) = (now, answered);
    }
}

fn as_text(overload: &Overload, nodes: usize, verdict: &Verdict) -> String {
    let Overload { load, crowd, times, .. } = overload;
    let mut lines = vec![format!(
        "nodes: {nodes}, {} callers, then up to {} at up to {times} times the rate, then {} again; deadline {:?}",
        load.callers,
        HumanCount((*crowd).into()),
        load.callers,
        load.connect.timeout(),
    )];
    let names = verdict.phases[0].columns().map(|(name, _)| format!("{:>13}", name.replace('_', " ")));
    lines.push(format!("{:<10}{}", "per second", names.concat()));
    for phase in &verdict.phases {
        let rates = phase.columns().map(|(_, rate)| format!("{:>13}", HumanCount(rate as u64).to_string()));
        lines.push(format!("{:<10}{}", phase.name, rates.concat()));
    }
    let lost = verdict.phases[1].lost;
    if lost > 0 {
        lines.push(format!("connections of the crowd that broke: {lost}"));
    }
    let back = verdict.back_after.map_or("not".into(), |after| format!("after {:.1} s", after.as_secs_f64()));
    lines.push(format!(
        "{}: goodput {:.2} of the peak under overload ({GOOD} is asked for); back to {NORMAL} of it {back} ({} s)",
        if verdict.held() { "held" } else { "NOT HELD" },
        verdict.ratio(),
        NORMAL_WITHIN.as_secs(),
    ));
    lines.join("\n")
}

fn as_json(overload: &Overload, nodes: usize, verdict: &Verdict) -> String {
    let Overload { load, read_ratio, crowd, times } = overload;
    let phases: serde_json::Map<String, serde_json::Value> = verdict
        .phases
        .iter()
        .map(|phase| {
            let rates = phase.columns().map(|(name, rate)| (format!("{name}_per_second"), rate.into()));
            (phase.name.to_owned(), serde_json::Value::Object(rates.into_iter().collect()))
        })
        .collect();
    let object = json!({
        "operation": "overload", "nodes": nodes, "callers": load.callers, "crowd": crowd, "times": times,
        "read_ratio": read_ratio, "seconds": load.seconds.as_secs_f64(),
        "deadline_seconds": load.connect.timeout().as_secs_f64(), "phases": phases,
        "connections_lost": verdict.phases[1].lost,
        "goodput_ratio": verdict.ratio(),
        "back_after_seconds": verdict.back_after.map(|after| after.as_secs_f64()), "held": verdict.held(),
    });
    object.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rates(good: u64, turned_away: u64) -> Rates {
        let counts = Counts { good, turned_away, ..Counts::default() };
        Rates::of("a phase", counts, Duration::from_secs(2))
    }

    #[test]
    fn a_ring_holds_if_it_answers_enough_and_recovers_in_time() {
        let check = |good, back_after, held| {
            let phases = [rates(100, 0), rates(good, 900), rates(100, 0)];
            let verdict = Verdict { phases, back_after };
            assert_eq!(verdict.held(), held, "{good} of 100, back after {back_after:?}");
            assert_eq!(verdict.phases[1].asked, (good + 900) as f64 / 2.0);
        };
        check(80, Some(NORMAL_WITHIN), true);
        check(79, Some(NORMAL_WITHIN), false);
        check(100, Some(NORMAL_WITHIN + WINDOW), false);
        check(100, None, false);
    }
}
