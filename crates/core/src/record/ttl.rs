//! The time to live (TTL) of a value.

use crate::record::wall::Time;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

/// A time to live: a millisecond to a [hundred years](Ttl::MOST), in whole milliseconds.
///
/// It is written as a number and a unit: `500ms`, `30s`, `5m`, `1.5h`, `1d`. Several can be combined, as in `1h30m`.
/// Without a unit it is in seconds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Ttl {
    ms: u64,
    /// The [date](Time::date_ms) at which it ends, if that is certain already.
    ends_at_ms: Option<u64>,
}

/// The text or duration is not a valid time to live.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "a ttl is seconds, or a number and a unit, from 1ms to 36500d: for example 30, 1h30m, 30s, 5m, 2h or 1d"
)]
pub struct BadTtl;

impl Ttl {
    /// The longest time to live. Values that should be kept for longer need none.
    pub const MOST: Duration = Duration::from_secs(36_500 * 86_400);

    /// From milliseconds.
    pub fn from_ms(ms: u64) -> Result<Self, BadTtl> {
        let fits = ms > 0 && u128::from(ms) <= Ttl::MOST.as_millis();
        if fits { Ok(Ttl { ms, ends_at_ms: None }) } else { Err(BadTtl) }
    }

    /// The same, but it ends exactly then, in milliseconds since 1970. It is the rest of a time that began earlier.
    pub fn ending_at(self, ends_at_ms: Option<u64>) -> Self {
        Ttl { ends_at_ms, ..self }
    }

    /// When it ends, if that is certain already, in milliseconds since 1970.
    pub fn ends_at_ms(self) -> Option<u64> {
        self.ends_at_ms
    }

    /// In milliseconds.
    pub fn as_ms(self) -> u64 {
        self.ms
    }

    /// When a value that is written at this time expires, by the ring's time.
    pub fn expires_at_ms(self, time: Time) -> u64 {
        self.ends_at_ms.map_or(time.after(self.ms), |date_ms| time.at_date(date_ms))
    }
}

impl TryFrom<Duration> for Ttl {
    type Error = BadTtl;

    fn try_from(duration: Duration) -> Result<Self, BadTtl> {
        u64::try_from(duration.as_millis()).map_err(|_error| BadTtl).and_then(Ttl::from_ms)
    }
}

/// The units of a duration, in milliseconds.
const UNITS: [(&[&str], u64); 6] = [
    (&["ms", "millisecond", "milliseconds"], 1),
    (&["s", "sec", "secs", "second", "seconds"], 1_000),
    (&["m", "min", "mins", "minute", "minutes"], 60_000),
    (&["h", "hr", "hrs", "hour", "hours"], 3_600_000),
    (&["d", "day", "days"], 86_400_000),
    (&["w", "week", "weeks"], 604_800_000),
];

/// Reads a duration as people write it, in milliseconds: seconds, or numbers with units, such as `90`, `1.5h`, `1h30m`
/// or `1 day`. `None` if it is none, or not whole milliseconds.
///
/// The crate `humantime` would read `1M` as a month and `1 30s` as 130 seconds, and refuses `0.001h`.
pub fn duration_ms(text: &str) -> Option<u64> {
    let mut rest = text.trim();
    let mut total = 0_u64;
    while !rest.is_empty() {
        let (number, after) =
            rest.split_at(rest.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(rest.len()));
        let after = after.trim_start();
        let (unit, next) =
            after.split_at(after.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(after.len()));
        let ms = match unit {
            // Only a single number can do without a unit.
            "" if after.is_empty() && number.len() == text.trim().len() => 1_000,
            _ => UNITS.iter().find(|(names, _)| names.contains(&unit))?.1,
        };
        total = total.checked_add(times(number, ms)?)?;
        rest = next.trim_start();
    }
    (!text.trim().is_empty()).then_some(total)
}

/// The product of a decimal number and a unit, if it is whole.
fn times(number: &str, unit: u64) -> Option<u64> {
    let (whole, part) = number.split_once('.').unwrap_or((number, "0"));
    let places = u32::try_from(part.len()).ok().filter(|places| (1..=9).contains(places))?;
    let part = part.parse::<u64>().ok()?.checked_mul(unit)?;
    let scale = 10_u64.pow(places);
    whole.parse::<u64>().ok()?.checked_mul(unit)?.checked_add(part / scale).filter(|_| part % scale == 0)
}

impl FromStr for Ttl {
    type Err = BadTtl;

    fn from_str(text: &str) -> Result<Self, BadTtl> {
        duration_ms(text).ok_or(BadTtl).and_then(Ttl::from_ms)
    }
}

impl fmt::Display for Ttl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}ms", self.ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ttl_is_a_number_and_a_unit() {
        for (text, ms) in [
            ("1ms", 1),
            ("30s", 30_000),
            ("30", 30_000),
            ("5m", 300_000),
            ("2h", 7_200_000),
            ("1d", 86_400_000),
            ("36500d", 3_153_600_000_000),
            ("1.5h", 5_400_000),
            ("0.25s", 250),
            ("1h30m", 5_400_000),
            ("1h 30min", 5_400_000),
            (" 1 day ", 86_400_000),
            ("2 weeks", 1_209_600_000),
        ] {
            let ttl: Ttl = text.parse().unwrap();
            assert_eq!(ttl.as_ms(), ms, "{text}");
            assert_eq!(ttl.to_string().parse(), Ok(ttl), "{text}");
        }
        for bad in [
            "",
            "0s",
            "0ms",
            "0",
            "s",
            "-1s",
            "+1s",
            "1.5ms",
            "1.",
            ".5s",
            "1.2.3s",
            "1h30",
            "1 30",
            "1S",
            "1M",
            "1y",
            "1sm",
            "1 s s",
            "é",
            "36501d",
            "3153600000001ms",
            "99999999999999999999s",
            "18446744073709551615d",
        ] {
            assert_eq!(bad.parse::<Ttl>(), Err(BadTtl), "{bad}");
        }
    }

    #[test]
    fn zero_and_more_than_a_hundred_years_are_rejected() {
        assert_eq!(Ttl::try_from(Duration::ZERO), Err(BadTtl));
        assert_eq!(Ttl::try_from(Duration::from_micros(999)), Err(BadTtl));
        assert_eq!(Ttl::try_from(Ttl::MOST).map(Ttl::as_ms), Ok(3_153_600_000_000));
        assert_eq!(Ttl::try_from(Ttl::MOST + Duration::from_millis(1)), Err(BadTtl));
        assert_eq!(Ttl::try_from(Duration::MAX), Err(BadTtl));
    }

    #[test]
    fn a_ttl_counts_from_the_time_of_the_write() {
        for (latest_ms, expires_at_ms) in [(100, 130), (u64::MAX, u64::MAX)] {
            let time = Time::new(90, latest_ms);
            let ttl = Ttl::from_ms(30).unwrap();
            assert_eq!(ttl.expires_at_ms(time), expires_at_ms);
            assert_eq!(ttl.ending_at(Some(77)).expires_at_ms(time), 77);
        }
    }

    #[test]
    fn a_step_of_the_clocks_moves_a_date_but_no_time_to_live() {
        let time = Time { step_ms: 1_000, ..Time::new(90, 100) };
        let ttl = Ttl::from_ms(30).unwrap();
        assert_eq!(ttl.expires_at_ms(time), 130);
        assert_eq!(ttl.ending_at(Some(1_130)).expires_at_ms(time), 130);
    }
}
