//! Line patterns. `README.md` describes the syntax.
//!
//! Tags are variables, bound on first match, so scenarios do not depend on how a client numbers its
//! requests.

use std::collections::HashMap;
use std::fmt;
use std::ops::RangeInclusive;

/// A client ID is 128 bits, in hexadecimal.
const CLIENT_ID_DIGITS: usize = 32;

/// A pattern for a request line or driver result.
#[derive(Debug)]
pub(crate) struct Pattern {
    fields: Vec<Field>,
}

#[derive(Debug)]
enum Field {
    Literal(String),
    /// `*`: any field.
    Any,
    /// `...`: all remaining fields, if there are any.
    Rest,
    /// `1.5..2`: a number in this range.
    Range(RangeInclusive<f64>),
    /// `#1`, `#1.2` or `#1.?`: a tag variable and an attempt.
    Tag {
        name: String,
        attempt: Attempt,
    },
    /// `#?`: any tag.
    AnyTag,
    /// A prefix such as `id=`, followed by the client ID.
    Id(String),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Attempt {
    Number(u32),
    Any,
}

impl Attempt {
    fn matches(self, actual: u32) -> bool {
        self == Attempt::Any || self == Attempt::Number(actual)
    }
}

/// A request's tag: `#NUMBER` for attempt 0, and otherwise `#NUMBER.ATTEMPT`.
#[derive(Clone, Copy, Debug)]
struct Tag {
    number: u64,
    attempt: u32,
}

impl Tag {
    fn parse(word: &str) -> Option<Tag> {
        let (number, attempt) = split_attempt(word.strip_prefix('#')?);
        Some(Tag {
            number: number.parse().ok()?,
            attempt: attempt.parse().ok()?,
        })
    }
}

impl fmt::Display for Tag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.attempt {
            0 => write!(f, "#{}", self.number),
            attempt => write!(f, "#{}.{attempt}", self.number),
        }
    }
}

/// The tags and client ID captured so far.
#[derive(Debug, Default)]
pub(crate) struct Bindings {
    /// The tag that each variable matched last. Only its attempt can change.
    tags: HashMap<String, Tag>,
    last_tag: Option<Tag>,
    id: Option<String>,
}

impl Pattern {
    pub(crate) fn parse(text: &str) -> Result<Pattern, String> {
        let fields = text.split(' ').map(parse_field).collect::<Result<_, _>>()?;
        Ok(Pattern { fields })
    }

    /// Returns the values that the variables would take, or `None` if `line` does not match.
    pub(crate) fn captures(&self, line: &str, bindings: &Bindings) -> Option<Captures> {
        let words: Vec<&str> = line.split(' ').collect();
        let mut captures = Vec::new();
        for (index, field) in self.fields.iter().enumerate() {
            if matches!(field, Field::Rest) {
                return Some(Captures(captures));
            }

            let word = words.get(index)?;
            if !field.matches(word, bindings) {
                return None;
            }
            captures.extend(field.capture(word));
        }

        (words.len() == self.fields.len()).then_some(Captures(captures))
    }
}

/// The tags and client ID of a matching line, for [`Bindings::bind`].
pub(crate) struct Captures(Vec<Capture>);

enum Capture {
    /// `name` is `None` for `#?`.
    Tag {
        name: Option<String>,
        tag: Tag,
    },
    Id(String),
}

impl Field {
    fn matches(&self, word: &str, bindings: &Bindings) -> bool {
        match self {
            Field::Literal(text) => text == word,
            Field::Any => !word.is_empty(),
            Field::Rest => true,
            Field::Range(range) => word
                .parse::<f64>()
                .is_ok_and(|number| range.contains(&number)),
            Field::AnyTag => Tag::parse(word).is_some(),
            Field::Tag { name, attempt } => Tag::parse(word).is_some_and(|tag| {
                bindings.allows_tag(name, tag.number) && attempt.matches(tag.attempt)
            }),
            Field::Id(prefix) => word
                .strip_prefix(prefix.as_str())
                .is_some_and(|id| is_client_id(id) && bindings.allows_id(id)),
        }
    }

    /// Returns the value that this field captures from a matching word, if it captures any.
    fn capture(&self, word: &str) -> Option<Capture> {
        match self {
            Field::AnyTag => Some(Capture::Tag {
                name: None,
                tag: Tag::parse(word)?,
            }),
            Field::Tag { name, .. } => Some(Capture::Tag {
                name: Some(name.clone()),
                tag: Tag::parse(word)?,
            }),
            Field::Id(prefix) => {
                let id = word.strip_prefix(prefix.as_str())?;
                Some(Capture::Id(id.to_owned()))
            }
            Field::Literal(_) | Field::Any | Field::Rest | Field::Range(_) => None,
        }
    }
}

impl Bindings {
    pub(crate) fn bind(&mut self, Captures(captures): Captures) {
        for capture in captures {
            match capture {
                Capture::Tag { name, tag } => {
                    self.last_tag = Some(tag);
                    if let Some(name) = name {
                        self.tags.insert(name, tag);
                    }
                }
                Capture::Id(id) => self.id = Some(id),
            }
        }
    }

    /// A variable keeps its number, and no two variables share one.
    fn allows_tag(&self, name: &str, number: u64) -> bool {
        match self.tags.get(name) {
            Some(known) => known.number == number,
            None => self.tags.values().all(|other| other.number != number),
        }
    }

    /// The client keeps its ID.
    fn allows_id(&self, id: &str) -> bool {
        self.id.as_ref().is_none_or(|known| known == id)
    }

    /// Replaces tag variables with their values. `#1.?` uses the last matched attempt, and `#?` the
    /// last matched tag.
    pub(crate) fn substitute(&self, line: &str) -> Result<String, String> {
        let mut out = String::new();
        let mut rest = line;
        while let Some((before, variable)) = rest.split_once('#') {
            let length = variable.find(|c| !is_tag_character(c));
            let (name, after) = variable.split_at(length.unwrap_or(variable.len()));

            out.push_str(before);
            match name {
                "" => out.push('#'),
                name => out.push_str(&self.tag_for(name)?),
            }
            rest = after;
        }

        out.push_str(rest);
        Ok(out)
    }

    /// Returns the tag for `name`, which is the text after a `#`.
    fn tag_for(&self, name: &str) -> Result<String, String> {
        if let Some(literal) = name.strip_prefix("raw") {
            return Ok(format!("#{literal}"));
        }
        if name == "?" {
            let tag = self.last_tag.ok_or("no tag has been matched yet")?;
            return Ok(tag.to_string());
        }

        let (name, attempt) = split_attempt(name);
        let known = self
            .tags
            .get(name)
            .ok_or_else(|| format!("tag #{name} is unbound"))?;
        let attempt = match attempt {
            "?" => known.attempt,
            attempt => attempt
                .parse()
                .map_err(|_| format!("invalid attempt number: {attempt}"))?,
        };

        Ok(Tag { attempt, ..*known }.to_string())
    }

    /// Replaces bound tags and the client ID with their variable names, for failure messages.
    pub(crate) fn normalize(&self, line: &str) -> String {
        let words: Vec<String> = line
            .split(' ')
            .map(|word| self.normalize_word(word))
            .collect();
        words.join(" ")
    }

    fn normalize_word(&self, word: &str) -> String {
        if let Some(Tag { number, attempt }) = Tag::parse(word) {
            return match self.tags.iter().find(|(_, known)| known.number == number) {
                Some((name, _)) if attempt == 0 => format!("#{name}"),
                Some((name, _)) => format!("#{name}.{attempt}"),
                None => word.to_owned(),
            };
        }

        match (word.strip_prefix("id="), &self.id) {
            (Some(id), Some(known)) if id == known => "id=<id>".to_owned(),
            _ => word.to_owned(),
        }
    }
}

fn is_client_id(text: &str) -> bool {
    text.len() == CLIENT_ID_DIGITS && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Splits `7.2` into the number or variable, and the attempt, which defaults to 0.
fn split_attempt(tag: &str) -> (&str, &str) {
    tag.split_once('.').unwrap_or((tag, "0"))
}

/// Distinguishes a tag variable from a key such as `#-`.
fn is_tag_name(name: &str) -> bool {
    !name.is_empty() && name.chars().all(is_tag_character)
}

fn is_tag_character(character: char) -> bool {
    character.is_ascii_alphanumeric() || character == '.' || character == '?'
}

fn parse_field(text: &str) -> Result<Field, String> {
    if text == "..." {
        return Ok(Field::Rest);
    }
    if text == "*" {
        return Ok(Field::Any);
    }

    if let Some(tag) = text.strip_prefix('#').filter(|tag| is_tag_name(tag)) {
        if tag == "?" {
            return Ok(Field::AnyTag);
        }
        let (name, attempt) = split_attempt(tag);
        let attempt = match attempt {
            "?" => Attempt::Any,
            number => Attempt::Number(number.parse().map_err(|_| format!("invalid tag: {text}"))?),
        };
        return Ok(Field::Tag {
            name: name.to_owned(),
            attempt,
        });
    }

    if let Some(prefix) = text.strip_suffix("<id>") {
        return Ok(Field::Id(prefix.to_owned()));
    }

    if let Some((from, to)) = text.split_once("..")
        && let (Ok(from), Ok(to)) = (from.parse(), to.parse())
    {
        return Ok(Field::Range(from..=to));
    }

    Ok(Field::Literal(text.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn captures(pattern: &str, line: &str, bindings: &Bindings) -> Option<Captures> {
        let pattern = Pattern::parse(pattern).expect("valid pattern");
        pattern.captures(line, bindings)
    }

    fn matches(pattern: &str, line: &str, bindings: &Bindings) -> bool {
        captures(pattern, line, bindings).is_some()
    }

    /// Asserts that the line matches, and binds the pattern's variables.
    #[track_caller]
    fn bind(pattern: &str, line: &str, bindings: &mut Bindings) {
        let captures = captures(pattern, line, bindings).expect("line should match");
        bindings.bind(captures);
    }

    #[test]
    fn line_matches_only_if_every_field_does() {
        let bindings = &Bindings::default();

        // The number of fields must agree.
        assert!(matches("A k 30 0", "A k 30 0", bindings));
        assert!(!matches("A k 30 0", "A k 30", bindings));
        assert!(!matches("A k 30", "A k 30 0", bindings));

        // A range matches only the numbers within it.
        assert!(matches("A k 30 4.5..5", "A k 30 4.831", bindings));
        assert!(!matches("A k 30 4.5..5", "A k 30 4.4", bindings));
        assert!(!matches("A k 30 4.5..5", "A k 30 5.1", bindings));
        assert!(!matches("A k 30 4.5..5", "A k 30 -", bindings));

        // `...` matches all remaining fields, and `*` matches one.
        assert!(matches("H 1 ...", "H 1 id=x name=y", bindings));
        assert!(matches("K k 1 *", "K k 1 30", bindings));
        assert!(!matches("K k 1 *", "K k 1", bindings));
        assert!(!matches("K k 1 *", "K k 1 30 0", bindings));
    }

    #[test]
    fn tag_variable_stands_for_one_number_in_requests_and_replies() {
        let bindings = &mut Bindings::default();

        // `#1` binds to 7. After that, it matches no other number, and no other variable matches 7.
        // The attempt, which follows the dot, is matched literally.
        bind("A k #1", "A k #7", bindings);
        bind("A k #1.1", "A k #7.1", bindings);
        assert!(!matches("A k #1.1", "A k #7.2", bindings));
        assert!(!matches("A k #1", "A k #8", bindings));
        assert!(!matches("A k #2", "A k #7", bindings));

        // `?` matches any attempt, or any tag.
        bind("A k #2.?", "A k #8.3", bindings);
        bind("R k #?", "R k #9", bindings);

        // Replies use the bound numbers. `?` repeats the attempt or the tag that matched last.
        assert_eq!(bindings.substitute("A k 1 #1").as_deref(), Ok("A k 1 #7"));
        assert_eq!(
            bindings.substitute("A k 1 #1.4\nT k #2.?\n").as_deref(),
            Ok("A k 1 #7.4\nT k #8.3\n")
        );
        assert_eq!(bindings.substitute("R k ok #?").as_deref(), Ok("R k ok #9"));

        // A reply can have a literal tag, but no unbound variable.
        assert_eq!(
            bindings.substitute("R k ok #raw77").as_deref(),
            Ok("R k ok #77")
        );
        assert_eq!(
            bindings.substitute("R k ok #5"),
            Err("tag #5 is unbound".to_owned())
        );

        // `#-` is a key rather than a variable.
        assert_eq!(bindings.substitute("A #- 1 #1").as_deref(), Ok("A #- 1 #7"));
        assert!(matches("A #- #1", "A #- #7", bindings));

        // Failure messages show the variable in place of its number.
        assert_eq!(bindings.normalize("A k #8.3"), "A k #2.3");
    }

    #[test]
    fn client_id_binds_once() {
        let bindings = &mut Bindings::default();
        let hello = "H 1 id=0123456789abcdef0123456789abcdef";
        let other_hello = "H 1 id=f123456789abcdef0123456789abcdef";

        // A malformed ID does not match, even while the variable is unbound.
        assert!(!matches("H 1 id=<id>", "H 1 id=12", bindings));

        bind("H 1 id=<id>", hello, bindings);
        assert!(matches("H 1 id=<id>", hello, bindings));
        assert!(!matches("H 1 id=<id>", other_hello, bindings));
        assert_eq!(bindings.normalize(hello), "H 1 id=<id>");
    }
}
