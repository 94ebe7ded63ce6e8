//! The errors that clients get.
//!
//! On the wire an error is one line, whose first word tells the client what to do. Here that word is a [`Code`], and no
//! code looks at the rest. Errors arrive as text only from Lua ([`Error::parse`]), and from another node
//! ([`Error::from_node`]). For those of other nodes, the hints of `storectl doctor` have to rely on phrases.

use std::fmt;

/// An error for a client. It is no larger than a `String`, because the result of every command has space for one.
#[derive(Clone)]
pub struct Error(Repr);

const _: () = assert!(size_of::<Error>() <= size_of::<String>());

/// Each variant has the small fields, so that they share a word with its tag.
#[derive(Clone)]
enum Repr {
    Fixed(Code, Option<Unsupported>, &'static str),
    Formatted(Code, Option<Unsupported>, Box<str>),
}

/// The first word of an error. Except after [`Code::Unknown`], nothing was done.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Code {
    /// The command is wrong, so a retry fails as well.
    Err,
    /// The key has another type.
    WrongType,
    /// A retry may succeed.
    TryAgain,
    /// The node is starting. Clients wait a little before they retry.
    Loading,
    /// The change may or may not have happened. No client retries by itself.
    Unknown,
    /// The disks are full, or a limit on memory is reached.
    Oom,
    /// A disk has damaged the last copy of the value.
    Lost,
    /// The client has to log in.
    NoAuth,
    /// The login has failed. Clients give up.
    WrongPass,
    /// The user has no permission.
    NoPerm,
    /// The client has to use another version of the protocol.
    NoProto,
    /// The client has to send the source of the script.
    NoScript,
    /// A `MULTI` is refused as a whole.
    ExecAbort,
    /// A script or a newer node has chosen another word, or none. The message is the whole line.
    Other,
}

const WORDS: [(Code, &str); 13] = [
    (Code::Err, "ERR"),
    (Code::WrongType, "WRONGTYPE"),
    (Code::TryAgain, "TRYAGAIN"),
    (Code::Loading, "LOADING"),
    (Code::Unknown, "UNKNOWN"),
    (Code::Oom, "OOM"),
    (Code::Lost, "LOST"),
    (Code::NoAuth, "NOAUTH"),
    (Code::WrongPass, "WRONGPASS"),
    (Code::NoPerm, "NOPERM"),
    (Code::NoProto, "NOPROTO"),
    (Code::NoScript, "NOSCRIPT"),
    (Code::ExecAbort, "EXECABORT"),
];

impl Code {
    fn word(self) -> Option<&'static str> {
        WORDS.iter().find(|(code, _)| *code == self).map(|(_, word)| *word)
    }

    fn of_word(text: &str) -> Option<Code> {
        WORDS.iter().find(|(_, word)| *word == text).map(|(code, _)| *code)
    }
}

/// What Redis would have accepted, and thrifty refuses. `storectl doctor` shows which of these clients have met.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Unsupported {
    /// The first argument of the command.
    Subcommand,
    /// The command that the message names in quotes.
    CommandInScript,
    LargeValue,
    LargeStructure,
    LargeMessage,
    LargeMessagesOfScript,
    LargeCommand,
    LargeCombination,
    /// A command for a tree would take too long.
    MuchWork,
    KeyLength,
    ScriptTime,
    ScriptMemory,
    ManyUndeclaredKeys,
    UnnamedPublish,
    SubscriptionInMulti,
    SplitMulti,
    EventNotifications,
}

/// Nodes send each other only the text of an error. These phrases tell what was unsupported.
const PHRASES: [(&str, Unsupported); 14] = [
    ("Unknown Redis command '", Unsupported::CommandInScript),
    ("a value has at most", Unsupported::LargeValue),
    ("bytes: divide it among several keys", Unsupported::LargeStructure),
    ("a message has at most", Unsupported::LargeMessage),
    ("the messages of a script have at most", Unsupported::LargeMessagesOfScript),
    ("that one command combines have at most", Unsupported::LargeCombination),
    ("one command removes at most", Unsupported::MuchWork),
    ("one command picks at most", Unsupported::MuchWork),
    ("COPY takes a collection", Unsupported::MuchWork),
    ("MiB of pages", Unsupported::MuchWork),
    ("a key of database", Unsupported::KeyLength),
    ("the script takes too long", Unsupported::ScriptTime),
    ("the script needs too much memory", Unsupported::ScriptMemory),
    ("a script can publish only", Unsupported::UnnamedPublish),
];

impl Error {
    /// An error with a message that was made for it.
    pub fn new(code: Code, message: impl Into<Box<str>>) -> Self {
        Error(Repr::Formatted(code, None, message.into()))
    }

    /// An error that can be a constant.
    pub const fn fixed(code: Code, message: &'static str) -> Self {
        Error(Repr::Fixed(code, None, message))
    }

    /// Notes that Redis would have accepted the command.
    pub const fn because(mut self, what: Unsupported) -> Self {
        let (Repr::Fixed(_, unsupported, _) | Repr::Formatted(_, unsupported, _)) = &mut self.0;
        *unsupported = Some(what);
        self
    }

    /// Reads any line. The error shows the same line again.
    pub fn parse(line: &str) -> Self {
        if let Some((word, message)) = line.split_once(' ')
            && let Some(code) = Code::of_word(word)
        {
            return Error::new(code, message);
        }
        Error::new(Code::Other, line)
    }

    /// Reads a line that may come from another node, and finds what was [unsupported](Unsupported).
    pub fn from_node(line: &str) -> Self {
        Error::parse(line).with_cause_from_text()
    }

    /// Finds what was [unsupported](Unsupported), for an error of which only the text has crossed a link.
    pub fn with_cause_from_text(self) -> Self {
        match PHRASES.iter().find(|(phrase, _)| self.message().contains(phrase)) {
            Some((_, what)) => self.because(*what),
            None => self,
        }
    }

    /// An error with the same cause in other words.
    pub fn reworded(&self, code: Code, message: impl Into<Box<str>>) -> Self {
        Error(Repr::Formatted(code, self.unsupported(), message.into()))
    }

    pub fn code(&self) -> Code {
        let (Repr::Fixed(code, ..) | Repr::Formatted(code, ..)) = self.0;
        code
    }

    pub fn unsupported(&self) -> Option<Unsupported> {
        let (Repr::Fixed(_, unsupported, _) | Repr::Formatted(_, unsupported, _)) = self.0;
        unsupported
    }

    /// Whether it is a limit that Redis doesn't have.
    pub fn is_limit(&self) -> bool {
        use Unsupported::*;
        matches!(
            self.unsupported(),
            Some(
                LargeValue
                    | LargeStructure
                    | LargeMessage
                    | LargeMessagesOfScript
                    | LargeCommand
                    | LargeCombination
                    | MuchWork
                    | KeyLength
                    | ScriptTime
                    | ScriptMemory
                    | ManyUndeclaredKeys
            )
        )
    }

    /// The text after the code.
    pub fn message(&self) -> &str {
        match &self.0 {
            Repr::Fixed(.., message) => message,
            Repr::Formatted(.., message) => message,
        }
    }

    /// The length of its line.
    #[cold]
    pub fn bytes(&self) -> usize {
        self.code().word().map_or(0, |word| word.len() + 1) + self.message().len()
    }
}

impl fmt::Display for Error {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.code().word() {
            Some(word) => write!(formatter, "{word} {}", self.message()),
            None => formatter.write_str(self.message()),
        }
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:?}", self.to_string())
    }
}

/// Two errors are equal if a client can't tell them apart.
impl PartialEq for Error {
    fn eq(&self, other: &Self) -> bool {
        self.code() == other.code() && self.message() == other.message()
    }
}

impl Eq for Error {}

impl std::error::Error for Error {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_parsed_line_is_shown_unchanged() {
        for (line, code) in [
            ("ERR no such key", Code::Err),
            ("OOM  two spaces", Code::Oom),
            ("TRYAGAIN ", Code::TryAgain),
            ("ERR", Code::Other),
            ("ERROR of a script", Code::Other),
            ("err in lower case", Code::Other),
            ("", Code::Other),
        ] {
            let error = Error::parse(line);
            assert_eq!(error.code(), code, "{line}");
            assert_eq!(error.to_string(), line);
            assert_eq!(error.bytes(), line.len());
        }
    }

    #[test]
    fn the_cause_of_an_error_is_found_again_on_another_node() {
        let sent = crate::action::too_large();
        assert_eq!(sent.unsupported(), Some(Unsupported::LargeValue));
        assert_eq!(Error::from_node(&sent.to_string()).unsupported(), sent.unsupported());
        assert_eq!(Error::from_node("ERR no such key").unsupported(), None);
    }
}
