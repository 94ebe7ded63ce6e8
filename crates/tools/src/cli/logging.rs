//! What the servers log on stderr.

use clap::{Args, ValueEnum};
use std::fmt;
use std::io::IsTerminal;
use thrifty_wire::text::one_line;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::FmtContext;
use tracing_subscriber::fmt::format::{Format, FormatEvent, FormatFields, Writer};
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt;

/// The log target of messages for operators, see `thrifty::news`.
const NEWS: &str = "thrifty::news";

/// How much to log, and how it looks.
#[derive(Args, Clone, Copy, Debug)]
pub struct Logging {
    /// How much to log. `debug` and `trace` show events of this program only. To see those of its libraries, set
    /// RUST_LOG, which replaces this option.
    #[arg(long, value_name = "LEVEL", value_enum, default_value = "info", env = "THRIFTY_LOG_LEVEL")]
    log_level: LogLevel,

    /// The format of log lines: `plain` has the message only, `full` also has time and level. [default: plain on a
    /// terminal, otherwise full]
    #[arg(long, value_name = "FORMAT", value_enum, env = "THRIFTY_LOG_FORMAT")]
    log_format: Option<LogFormat>,
}

#[derive(Clone, Copy, ValueEnum, Debug)]
enum LogLevel {
    Error,
    #[value(alias = "warning")]
    Warn,
    Info,
    Debug,
    Trace,
}

#[derive(Clone, Copy, PartialEq, ValueEnum, Debug)]
enum LogFormat {
    Plain,
    Full,
    Json,
}

impl Logging {
    /// Starts logging.
    pub fn start(self) {
        let terminal = std::io::stderr().is_terminal();
        let format = self.log_format.unwrap_or(if terminal { LogFormat::Plain } else { LogFormat::Full });
        let lines = tracing_subscriber::fmt::layer().with_writer(std::io::stderr).with_ansi(terminal);
        let logs = tracing_subscriber::registry().with(self.filter());
        match format {
            LogFormat::Json => logs.with(lines.json().flatten_event(true)).init(),
            _ => {
                let own = Lines { timed: format == LogFormat::Full, others: Format::default() };
                logs.with(lines.event_format(own)).init();
            }
        }
    }

    fn filter(self) -> Targets {
        let given = std::env::var("RUST_LOG").ok().filter(|given| !given.is_empty());
        if let Some(filter) = given.and_then(|given| given.parse().ok()) {
            return filter;
        }
        let (level, own) = match self.log_level {
            LogLevel::Error => (Level::ERROR, Level::ERROR),
            LogLevel::Warn => (Level::WARN, Level::WARN),
            LogLevel::Info => (Level::WARN, Level::INFO),
            LogLevel::Debug => (Level::WARN, Level::DEBUG),
            LogLevel::Trace => (Level::WARN, Level::TRACE),
        };
        Targets::new().with_default(level).with_target("thrifty", own)
    }
}

/// The name under which the program was started.
pub fn program() -> String {
    let path = std::env::args_os().next().map(std::path::PathBuf::from);
    let name =
        path.as_ref().and_then(|path| path.file_name()).map(|name| name.to_string_lossy().into_owned());
    name.unwrap_or_else(|| "thrifty".into())
}

/// Formats messages for operators as one line without a target. `tracing` formats everything else.
struct Lines {
    timed: bool,
    others: Format,
}

struct Message(String);

impl Visit for Message {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        if field.name() == "message" {
            self.0 = format!("{value:?}");
        }
    }
}

impl<S, N> FormatEvent<S, N> for Lines
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        if event.metadata().target() != NEWS {
            return self.others.format_event(context, writer, event);
        }
        let mut message = Message(String::new());
        event.record(&mut message);
        let level = *event.metadata().level();
        if self.timed {
            SystemTime.format_time(&mut writer)?;
            write!(writer, " {level:>5} ")?;
        } else if level == Level::ERROR {
            write!(writer, "error: ")?;
        }
        writeln!(writer, "{}", one_line(&message.0))
    }
}
