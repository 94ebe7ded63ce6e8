//! The patterns of Lua 5.1, as section 5.4.1 of its manual defines them.
//!
//! The interpreter's own matcher can take exponential time without a check of the clock, and it recurses for each item
//! of a pattern. This one counts its steps, and keeps its choices in a list of limited length. Like the original, it
//! reads a pattern while it matches, so an error in it shows only when the match gets that far.

use super::super::limits::Budget;

/// The steps between two checks of the clock. A step looks at about one byte.
const CHECK_EVERY: usize = 4096;

/// The most repetitions in a match that could still take another length.
const MAX_CHOICES: usize = 10_000;

/// As in Lua.
const MAX_CAPTURES: usize = 32;

/// A match, with offsets in its text.
pub(super) struct Found {
    pub(super) start: usize,
    pub(super) end: usize,
    pub(super) captures: Vec<Capture>,
}

impl Found {
    /// Its captures, or the whole match if the pattern has none.
    pub(super) fn captures_or_all(&self) -> Vec<Capture> {
        let all = Capture::Text { start: self.start, end: self.end };
        if self.captures.is_empty() { vec![all] } else { self.captures.clone() }
    }
}

#[derive(Clone, Copy)]
pub(super) enum Capture {
    Text {
        start: usize,
        end: usize,
    },
    /// For `()`.
    Position(usize),
}

/// One search for a pattern in a text.
pub(super) struct Search<'a> {
    text: &'a [u8],
    pattern: &'a [u8],
    budget: &'a Budget,
    /// Since the last check of the clock.
    steps: usize,
    captures: Vec<Capture>,
    choices: Vec<(State<'a>, Choice<'a>)>,
}

/// How far a match has come.
#[derive(Clone, Copy)]
struct State<'a> {
    /// The offset in the text.
    at: usize,
    /// The rest of the pattern.
    rest: &'a [u8],
    /// The number of captures that have begun.
    captures: usize,
    /// A bit for each of them that has not ended.
    open: u32,
}

/// What a repetition can do if the rest of the pattern doesn't match after it.
enum Choice<'a> {
    /// End one character earlier, but not before this offset.
    Shorter(usize),
    /// Take one more character of this class.
    Longer(&'a [u8]),
}

impl<'a> Search<'a> {
    pub(super) fn new(text: &'a [u8], pattern: &'a [u8], budget: &'a Budget) -> Self {
        Search { text, pattern, budget, steps: 0, captures: Vec::new(), choices: Vec::new() }
    }

    /// The first place from an offset on where the text has the very bytes of the pattern.
    pub(super) fn plain(mut self, from: usize) -> mlua::Result<Option<Found>> {
        for start in from..=self.text.len() {
            let may_match = self.pattern.first().is_none_or(|first| self.text.get(start) == Some(first));
            if may_match && self.has_at(start, self.pattern)? {
                return Ok(Some(Found { start, end: start + self.pattern.len(), captures: Vec::new() }));
            }
        }
        Ok(None)
    }

    /// The first match from an offset on.
    pub(super) fn first(mut self, from: usize) -> mlua::Result<Option<Found>> {
        // In Lua 5.1, a zero ends a pattern.
        let pattern = self.pattern.split(|byte| *byte == 0).next().unwrap_or_default();
        let (rest, tries) = pattern.strip_prefix(b"^").map_or((pattern, usize::MAX), |rest| (rest, 1));
        for start in (from..=self.text.len()).take(tries) {
            if let Some(end) = self.end_of(State { at: start, rest, captures: 0, open: 0 })? {
                return Ok(Some(Found { start, end, captures: self.captures }));
            }
        }
        Ok(None)
    }

    /// The end of the match that begins in this state.
    fn end_of(&mut self, mut state: State<'a>) -> mlua::Result<Option<usize>> {
        while !state.rest.is_empty() {
            self.captures.truncate(state.captures);
            if !self.advance(&mut state)? {
                let Some(other) = self.backtrack()? else { return Ok(None) };
                state = other;
            }
        }
        if state.open != 0 { Err(mlua::Error::runtime("unfinished capture")) } else { Ok(Some(state.at)) }
    }

    /// Matches the next item of the pattern. Returns whether it does.
    fn advance(&mut self, state: &mut State<'a>) -> mlua::Result<bool> {
        self.spend(1)?;
        let State { at, rest, .. } = *state;
        let (length, rest) = match rest {
            [b'(', b')', rest @ ..] => (self.begin(state, Capture::Position(at)).map(|()| Some(0))?, rest),
            [b'(', rest @ ..] => {
                self.begin(state, Capture::Text { start: at, end: at })?;
                state.open |= 1 << (state.captures - 1);
                (Some(0), rest)
            }
            [b')', rest @ ..] => (self.end(state).map(|()| Some(0))?, rest),
            [b'$'] => ((at == self.text.len()).then_some(0), &rest[1..]),
            [b'%', b'b', open, close, rest @ ..] => (self.balanced(at, *open, *close)?, rest),
            [b'%', b'b', ..] => return Err(mlua::Error::runtime("unbalanced pattern")),
            [b'%', b'f', b'[', ..] => {
                let (set, rest) = split_class(&rest[2..])?;
                self.spend(set.len())?;
                let has =
                    |at: Option<usize>| is_in(set, at.and_then(|at| self.text.get(at)).map_or(0, |it| *it));
                ((!has(at.checked_sub(1)) && has(Some(at))).then_some(0), rest)
            }
            [b'%', b'f', ..] => return Err(mlua::Error::runtime("missing '[' after '%f' in pattern")),
            [b'%', digit @ b'0'..=b'9', rest @ ..] => (self.again(state, usize::from(*digit - b'0'))?, rest),
            _ => return self.repetition(state),
        };
        (state.at, state.rest) = (at + length.unwrap_or(0), rest);
        Ok(length.is_some())
    }

    /// Matches a class of characters, as often as the sign after it says.
    fn repetition(&mut self, state: &mut State<'a>) -> mlua::Result<bool> {
        let (class, rest) = split_class(state.rest)?;
        self.spend(class.len())?;
        let (least, most, after) = match rest {
            [b'*', after @ ..] => (0, usize::MAX, after),
            [b'+', after @ ..] => (1, usize::MAX, after),
            [b'?', after @ ..] => (0, 1, after),
            [b'-', after @ ..] => {
                state.rest = after;
                return self.choose(*state, Choice::Longer(class)).map(|()| true);
            }
            _ => (1, 1, rest),
        };
        let start = state.at;
        state.rest = after;
        while state.at - start < most && self.accepts(class, state.at)? {
            state.at += 1;
        }
        if state.at > start + least {
            self.choose(*state, Choice::Shorter(start + least))?;
        }
        Ok(state.at >= start + least)
    }

    fn choose(&mut self, state: State<'a>, choice: Choice<'a>) -> mlua::Result<()> {
        self.choices.push((state, choice));
        if self.choices.len() > MAX_CHOICES {
            Err(mlua::Error::runtime("pattern too complex"))
        } else {
            Ok(())
        }
    }

    /// The state after the last repetition that can take another length.
    fn backtrack(&mut self) -> mlua::Result<Option<State<'a>>> {
        while let Some((mut state, choice)) = self.choices.pop() {
            match choice {
                Choice::Shorter(least) if state.at > least => state.at -= 1,
                Choice::Longer(class) if self.accepts(class, state.at)? => state.at += 1,
                _ => continue,
            }
            self.choices.push((state, choice));
            return Ok(Some(state));
        }
        Ok(None)
    }

    fn begin(&mut self, state: &mut State<'a>, capture: Capture) -> mlua::Result<()> {
        if state.captures == MAX_CAPTURES {
            return Err(mlua::Error::runtime("too many captures"));
        }
        self.captures.push(capture);
        state.captures += 1;
        Ok(())
    }

    /// Ends the last capture that is open.
    fn end(&mut self, state: &mut State<'a>) -> mlua::Result<()> {
        let last =
            state.open.checked_ilog2().ok_or_else(|| mlua::Error::runtime("invalid pattern capture"))?;
        if let Some(Capture::Text { end, .. }) = self.captures.get_mut(last as usize) {
            *end = state.at;
        }
        state.open ^= 1 << last;
        Ok(())
    }

    /// The length of the capture with this number, if the text repeats it here.
    fn again(&mut self, state: &State<'a>, number: usize) -> mlua::Result<Option<usize>> {
        let closed = number.checked_sub(1).filter(|index| state.open & 1 << index == 0);
        match closed.and_then(|index| self.captures.get(index).copied()) {
            Some(Capture::Text { start, end }) => {
                Ok(self.has_at(state.at, &self.text[start..end])?.then_some(end - start))
            }
            Some(Capture::Position(_)) => Ok(None),
            None => Err(mlua::Error::runtime("invalid capture index")),
        }
    }

    /// The length of the text from an opening character at this offset to the one that closes it.
    fn balanced(&mut self, at: usize, open: u8, close: u8) -> mlua::Result<Option<usize>> {
        if self.text.get(at) != Some(&open) {
            return Ok(None);
        }
        let mut depth = 1;
        let last = self.text[at + 1..].iter().position(|byte| {
            depth += if *byte == close { -1 } else { isize::from(*byte == open) };
            depth == 0
        });
        self.spend(last.unwrap_or(self.text.len() - at))?;
        Ok(last.map(|last| last + 2))
    }

    fn has_at(&mut self, at: usize, bytes: &[u8]) -> mlua::Result<bool> {
        self.spend(bytes.len())?;
        Ok(self.text[at..].starts_with(bytes))
    }

    /// Whether the text has a character of this class at an offset.
    fn accepts(&mut self, class: &[u8], at: usize) -> mlua::Result<bool> {
        self.spend(class.len())?;
        Ok(self.text.get(at).is_some_and(|byte| is_in(class, *byte)))
    }

    fn spend(&mut self, steps: usize) -> mlua::Result<()> {
        self.steps += steps;
        if self.steps < CHECK_EVERY {
            return Ok(());
        }
        self.steps = 0;
        self.budget.check_time()
    }
}

/// Splits a pattern after its first class of characters, such as `a`, `%d` or `[^,]`.
fn split_class(pattern: &[u8]) -> mlua::Result<(&[u8], &[u8])> {
    let width = |at: usize| if pattern.get(at) == Some(&b'%') { 2 } else { 1 };
    if !pattern.starts_with(b"[") {
        let split = pattern.split_at_checked(width(0));
        return split.ok_or_else(|| mlua::Error::runtime("malformed pattern (ends with '%')"));
    }
    // The first member of a set may be `]`.
    let mut at = if pattern.starts_with(b"[^") { 2 } else { 1 };
    loop {
        at += width(at);
        match pattern.get(at) {
            Some(b']') => return Ok(pattern.split_at(at + 1)),
            Some(_) => {}
            None => return Err(mlua::Error::runtime("malformed pattern (missing ']')")),
        }
    }
}

fn is_in(class: &[u8], byte: u8) -> bool {
    match class {
        [b'.'] => true,
        [b'%', name] => is_in_named(*name, byte),
        [b'[', b'^', members @ .., b']'] => !is_in_set(members, byte),
        [b'[', members @ .., b']'] => is_in_set(members, byte),
        _ => class == [byte],
    }
}

fn is_in_set(mut members: &[u8], byte: u8) -> bool {
    loop {
        let (is_member, rest) = match members {
            [] => return false,
            [b'%', name, rest @ ..] => (is_in_named(*name, byte), rest),
            [low, b'-', high, rest @ ..] => ((*low..=*high).contains(&byte), rest),
            [member, rest @ ..] => (*member == byte, rest),
        };
        if is_member {
            return true;
        }
        members = rest;
    }
}

/// `name` follows a `%`. A capital stands for all other characters than its small letter.
fn is_in_named(name: u8, byte: u8) -> bool {
    let is_member = match name.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => matches!(byte, b' ' | b'\t'..=b'\r'),
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return name == byte,
    };
    is_member != name.is_ascii_uppercase()
}
