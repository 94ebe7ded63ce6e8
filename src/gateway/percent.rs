//! Percent-encoding in paths, queries and forms.

use super::failed::Failed;

/// Decodes %XX. A stray % is refused, because it would become part of a key. `what` names the text in that error.
pub(super) fn decoded(text: &[u8], what: &str) -> Result<Vec<u8>, Failed> {
    let is_escape =
        |rest: &[u8]| rest.get(..2).is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit));
    match text.split(|byte| *byte == b'%').skip(1).all(is_escape) {
        true => Ok(percent_encoding::percent_decode(text).collect()),
        false => {
            Err(Failed::bad(format!("{what} has a % without two hexadecimal digits; write % itself as %25")))
        }
    }
}

/// The same for a part of a form, where + is a space.
pub(super) fn decoded_field(text: &[u8], what: &str) -> Result<Vec<u8>, Failed> {
    decoded(&Vec::from_iter(text.iter().map(|&byte| if byte == b'+' { b' ' } else { byte })), what)
}
