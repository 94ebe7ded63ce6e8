//! Settings as people write them, on a command line, in the environment or in a file.

use clap::builder::{PathBufValueParser, TypedValueParser};
use std::path::{Component, Path, PathBuf};
use thrifty_core::ring::layout::Replicas;

/// Reads `yes` or `no`, in the usual spellings.
pub fn yes(text: &str) -> Result<bool, String> {
    match text.trim().to_ascii_lowercase().as_str() {
        "yes" | "y" | "true" | "t" | "on" | "1" => Ok(true),
        "no" | "n" | "false" | "f" | "off" | "0" => Ok(false),
        _ => Err("it has to be yes or no".into()),
    }
}

/// Reads the name of a file or folder, see [`at_home`].
pub fn path() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(at_home)
}

/// Replaces a `~` at the start of a path by the home directory. Shells do that as well, but not in `--opt=~/x`, in
/// quotes or in a file.
pub fn at_home(path: PathBuf) -> Result<PathBuf, String> {
    beside(path, std::env::home_dir().as_deref())
}

fn beside(path: PathBuf, home: Option<&Path>) -> Result<PathBuf, String> {
    let Some(Component::Normal(first)) = path.components().next() else { return Ok(path) };
    let (first, shown) = (first.to_string_lossy(), path.display());
    if first.starts_with('~') && path.exists() {
        return Err(format!(
            "there is a directory named {first} here: write ./{shown} if you mean that, or the whole path"
        ));
    }
    match (path.strip_prefix("~"), home) {
        (Ok(rest), Some(home)) => Ok(home.join(rest)),
        (Ok(_), None) => {
            Err("~ stands for the home directory, and there is none: write the whole path".into())
        }
        (Err(_), _) if first.starts_with('~') => {
            Err(format!("write the whole path, or ./{shown} if that is the name"))
        }
        (Err(_), _) => Ok(path),
    }
}

/// Reads a name. Files that were written on Windows add a character to it.
pub fn name(text: &str) -> Result<String, !> {
    Ok(text.trim().to_owned())
}

/// What a shell would have taken out of a value. Docker's `--env-file` and Kubernetes pass it on.
pub fn stray(text: &str) -> Option<&'static str> {
    let is_variable =
        |rest: &str| rest.starts_with(|next: char| next.is_ascii_uppercase() || "{(".contains(next));
    match text {
        _ if text.starts_with(['"', '\'']) => Some("quotes"),
        _ if text.contains(" #") => Some("a comment"),
        _ if text.split('$').skip(1).any(is_variable) => Some("a variable that nothing has expanded"),
        _ if text.ends_with('\r') => Some("the line ending of Windows"),
        _ if text != text.trim() => Some("white space around it"),
        _ => None,
    }
}

/// Reads a list with commas. Empty entries don't count, but there must be one that isn't.
pub fn list<T>(text: &str, entry: impl Fn(&str) -> Result<T, String>) -> Result<List<T>, String> {
    let entries = text.split(',').map(str::trim).filter(|entry| !entry.is_empty());
    let entries = entries.map(entry).collect::<Result<Vec<T>, _>>()?;
    if entries.is_empty() { Err("it is empty".into()) } else { Ok(List(entries)) }
}

/// The entries of one value.
#[derive(Clone, Debug)]
pub struct List<T>(pub Vec<T>);

/// Reads a size in memory or on a disk, from a mebibyte to a tebibyte.
pub fn size(text: &str) -> Result<u64, String> {
    let text = text.trim();
    let (number, unit) =
        text.split_at(text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len()));
    let unit = unit.trim_start().to_ascii_lowercase();
    let bytes = match unit.as_str() {
        "" | "b" => Some(1),
        // As in `docker`, Kubernetes and `systemd`.
        "k" | "ki" | "kib" => Some(1 << 10),
        "m" | "mi" | "mib" => Some(1 << 20),
        "g" | "gi" | "gib" => Some(1 << 30),
        "t" | "ti" | "tib" => Some(1_u64 << 40),
        "kb" => Some(1_000),
        "mb" => Some(1_000_000),
        "gb" => Some(1_000_000_000),
        "tb" => Some(1_000_000_000_000),
        _ => None,
    };
    let size = bytes.and_then(|unit| Some((number.parse::<f64>().ok()? * unit as f64).round() as u64));
    size.filter(|size| (1 << 20..=1 << 40).contains(size))
        .ok_or_else(|| "write a size from 1MiB to 1024GiB: for example 67108864, 512MiB or 2GB".into())
}

/// A number of replicas, or `all`.
pub fn replicas(text: &str) -> Result<Replicas, String> {
    match text.parse::<u16>() {
        _ if text.eq_ignore_ascii_case("all") => Ok(Replicas::All),
        Ok(count) if count > 0 => Ok(Replicas::Count(count)),
        _ => Err("replicas must be a number from 1 to 65535, or `all`".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_yes_and_no_are_answers() {
        for (text, answer) in
            [("yes", true), ("TRUE", true), ("1", true), ("no", false), ("Off", false), ("0", false)]
        {
            assert_eq!(yes(text), Ok(answer), "{text}");
        }
        for neither in ["", "no  # we use TLS", "\"false\"", "2", "never"] {
            assert!(yes(neither).is_err(), "{neither}");
        }
    }

    #[test]
    fn what_a_shell_would_take_out_is_found() {
        for text in ["\"/data\"", "'a'", "/data # big disk", "$HOME/data", "/d/$(POD)", "/data\r", " /data"] {
            assert!(stray(text).is_some(), "{text:?}");
        }
        assert_eq!(["/my data", "/ann's", "a#b", "5$", ""].map(stray), [None; 5]);
    }

    #[test]
    fn a_tilde_is_the_home_directory() {
        let found = |text: &str| beside(text.into(), Some(Path::new("/home/ann"))).ok();
        for (text, path) in [
            ("~", Some("/home/ann")),
            ("~/data", Some("/home/ann/data")),
            ("a/~", Some("a/~")),
            ("./~", Some("./~")),
            ("~bob/data", None),
            ("/x", Some("/x")),
        ] {
            assert_eq!(found(text), path.map(PathBuf::from), "{text}");
        }
        assert!(beside("~/data".into(), None).unwrap_err().contains("home directory"));
    }

    #[test]
    fn sizes_are_read_with_the_usual_units() {
        for (text, bytes) in [
            ("67108864", 64 << 20),
            ("64MiB", 64 << 20),
            ("64M", 64 << 20),
            ("512Mi", 512 << 20),
            ("64 mb", 64_000_000),
            ("1.5GiB", 3 << 29),
            ("1024GiB", 1 << 40),
        ] {
            assert_eq!(size(text), Ok(bytes), "{text}");
        }
        for bad in ["", "64", "1025GiB", "64MiBs", "-64MiB", "MiB", "1.2.3GiB"] {
            assert!(size(bad).is_err(), "{bad}");
        }
    }
}
