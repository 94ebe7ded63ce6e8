//! Numbers, as commands have them in their arguments and replies.

use crate::error::{Code, Error};
use bytes::Bytes;
use rust_decimal::Decimal;

pub const NOT_AN_INTEGER: Error = Error::fixed(Code::Err, "value is not an integer or out of range");

pub const OVERFLOW: Error = Error::fixed(Code::Err, "increment or decrement would overflow");

pub(super) const NOT_A_FLOAT: Error = Error::fixed(Code::Err, "value is not a valid float");

/// A whole number, without a plus sign or leading zeros.
pub fn integer(text: &[u8]) -> Result<i64, Error> {
    let is_plain = matches!(text, [b'0'] | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..]);
    let text = std::str::from_utf8(text).ok().filter(|_| is_plain);
    text.and_then(|text| text.parse().ok()).ok_or(NOT_AN_INTEGER)
}

/// A number as in `10.5`, `5.0e3` or `-inf`. It is not NaN, and not too large or too small for a double.
pub(super) fn float(text: &[u8]) -> Option<f64> {
    let number: f64 = std::str::from_utf8(text).ok()?.parse().ok()?;
    let mut digits = text.iter().take_while(|byte| !b"eE".contains(byte));
    let is_rounded =
        !number.is_normal() && !number.is_subnormal() && digits.any(|it| (b'1'..=b'9').contains(it));
    (!number.is_nan() && !is_rounded).then_some(number)
}

/// The shortest text for a score that reads back as the same number.
pub fn score_text(score: f64) -> Bytes {
    let scientific = format!("{score:e}");
    match scientific.split_once('e').and_then(|(digits, power)| Some((digits, power.parse::<i32>().ok()?))) {
        Some((digits, power)) if !(-4..17).contains(&power) => format!("{digits}e{power:+03}").into(),
        _ => score.to_string().into(),
    }
}

/// The sum of two numbers that are [floats](float). It is exact up to 28 digits, so that 0.1 and 0.2 make 0.3.
pub(super) fn decimal_sum(a: &[u8], b: &[u8]) -> Result<Bytes, Error> {
    let rounded = float(a).zip(float(b)).map(|(a, b)| a + b).ok_or(NOT_A_FLOAT)?;
    if !rounded.is_finite() {
        return Err(Error::fixed(Code::Err, "increment would produce NaN or Infinity"));
    }
    let exact = decimal(a).zip(decimal(b)).and_then(|(a, b)| a.checked_add(b));
    Ok(exact.map_or_else(|| rounded.to_string(), |sum| sum.normalize().to_string()).into())
}

fn decimal(text: &[u8]) -> Option<Decimal> {
    let text = std::str::from_utf8(text).ok()?;
    text.parse().ok().or_else(|| Decimal::from_scientific(text).ok())
}

/// Random numbers that follow from a seed, by SplitMix64.
#[derive(Clone, Copy, Debug, Default)]
pub struct Random(pub u64);

impl Random {
    /// The next number below `end`.
    #[inline]
    pub fn below(&mut self, end: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ self.0 >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((u128::from(mixed ^ mixed >> 31) * end as u128) >> 64) as usize
    }

    /// Another source, which says nothing about the next numbers of this one.
    pub fn split(&mut self) -> Random {
        Random(self.below(usize::MAX) as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_numbers_are_read() {
        assert_eq!(["0", "-1", "12"].map(|text| integer(text.as_bytes())), [Ok(0), Ok(-1), Ok(12)]);
        for text in ["", "-", "-0", "+1", "007", " 1", "1_000", "1.0", "9223372036854775808"] {
            assert!(integer(text.as_bytes()).is_err(), "{text}");
        }
        for (text, number) in [("+.5", 0.5), ("1E3", 1e3), ("-inf", f64::NEG_INFINITY), ("0e9", 0.0)] {
            assert_eq!(float(text.as_bytes()), Some(number));
        }
        for text in ["", "nan", "1e999", "1e-999", "1_000", " 1", "1x"] {
            assert_eq!(float(text.as_bytes()), None, "{text}");
        }
    }

    #[test]
    fn sums_are_exact_or_else_rounded() {
        let sum = |a: &str, b: &str| decimal_sum(a.as_bytes(), b.as_bytes());
        assert_eq!(sum("0.1", "0.2"), Ok("0.3".into()));
        assert_eq!(sum("1", "1e30"), Ok(format!("1{}", "0".repeat(30)).into()));
        assert!(sum("1", "inf").is_err() && sum("1_000", "1").is_err());
    }

    #[test]
    fn scores_have_an_exponent_only_if_they_are_very_large_or_small() {
        let texts = [3.0, 0.1, 1_700_000_000_000.5, 1e30, -1.5e-7, f64::NEG_INFINITY].map(score_text);
        assert_eq!(texts, ["3", "0.1", "1700000000000.5", "1e+30", "-1.5e-07", "-inf"]);
    }
}
