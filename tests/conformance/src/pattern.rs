//! Line patterns. `README.md` describes the syntax.
//!
//! Tags are variables, bound on first match, so scenarios do not depend on how a client numbers its
//! requests.

use std::collections::HashMap;

/// A pattern for a request line or driver result.
#[derive(Debug)]
pub(crate) struct Pattern {
    text: String,
    fields: Vec<Field>,
}

#[derive(Debug)]
enum Field {
    Literal(String),
    Any,
    Rest,
    Range(f64, f64),
    Tag {
        name: String,
        attempt: Attempt,
    },
    AnyTag,
    /// A prefix such as `id=`, followed by the client ID.
    Id(String),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Attempt {
    Number(u32),
    Any,
}

/// The tags and client ID captured so far.
#[derive(Debug, Default)]
pub(crate) struct Bindings {
    tags: HashMap<String, u64>,
    last_attempt: HashMap<String, u32>,
    last_tag: Option<String>,
    id: Option<String>,
}

impl Pattern {
    pub(crate) fn parse(text: &str) -> Result<Pattern, String> {
        Ok(Pattern {
            text: text.to_owned(),
            fields: text.split(' ').map(field).collect::<Result<_, _>>()?,
        })
    }

    /// Returns the source text.
    pub(crate) fn text(&self) -> &str {
        &self.text
    }

    /// Returns whether `line` matches. Updates `bindings` only if it does.
    pub(crate) fn matches(&self, line: &str, bindings: &mut Bindings) -> bool {
        let mut captures = Vec::new();
        let mut words = line.split(' ');
        for field in &self.fields {
            if matches!(field, Field::Rest) {
                words.by_ref().for_each(drop);
                break;
            }
            let Some(word) = words.next() else {
                return false;
            };
            if !field.matches(word, bindings, &mut captures) {
                return false;
            }
        }
        if words.next().is_some() {
            return false;
        }

        for capture in captures {
            bindings.bind(capture);
        }
        true
    }
}

/// A value to bind if the whole line matches.
enum Capture {
    Tag {
        name: Option<String>,
        number: u64,
        attempt: u32,
    },
    Id(String),
}

impl Field {
    fn matches(&self, word: &str, bindings: &Bindings, captures: &mut Vec<Capture>) -> bool {
        match self {
            Field::Literal(text) => text == word,
            Field::Any => !word.is_empty(),
            Field::Rest => true,
            Field::Range(from, to) => word
                .parse::<f64>()
                .is_ok_and(|number| (*from..=*to).contains(&number)),
            Field::AnyTag => {
                let Some((number, attempt)) = tag(word) else {
                    return false;
                };
                captures.push(Capture::Tag {
                    name: None,
                    number,
                    attempt,
                });
                true
            }
            Field::Tag { name, attempt } => {
                let Some((number, actual)) = tag(word) else {
                    return false;
                };

                // A variable keeps its number, and no two variables share one.
                let consistent = match bindings.tags.get(name) {
                    Some(known) => *known == number,
                    None => !bindings.tags.values().any(|other| *other == number),
                };
                captures.push(Capture::Tag {
                    name: Some(name.clone()),
                    number,
                    attempt: actual,
                });

                consistent && (*attempt == Attempt::Any || *attempt == Attempt::Number(actual))
            }
            Field::Id(prefix) => {
                let Some(id) = word.strip_prefix(prefix.as_str()) else {
                    return false;
                };
                captures.push(Capture::Id(id.to_owned()));

                let well_formed = id.len() == 32 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
                well_formed && bindings.id.as_ref().is_none_or(|known| known == id)
            }
        }
    }
}

impl Bindings {
    fn bind(&mut self, capture: Capture) {
        match capture {
            Capture::Tag {
                name,
                number,
                attempt,
            } => {
                self.last_tag = Some(format_tag(number, attempt));
                if let Some(name) = name {
                    self.last_attempt.insert(name.clone(), attempt);
                    self.tags.insert(name, number);
                }
            }
            Capture::Id(id) => self.id = Some(id),
        }
    }

    /// Replaces tag variables with their values. `#1.?` uses the last matched attempt, and `#?` the
    /// last matched tag.
    pub(crate) fn substitute(&self, line: &str) -> Result<String, String> {
        let mut out = String::new();
        let mut rest = line;
        while let Some(at) = rest.find('#') {
            out.push_str(&rest[..at]);
            let end = rest[at + 1..]
                .find(|c: char| !(c.is_ascii_alphanumeric() || c == '.' || c == '?'))
                .map_or(rest.len(), |length| at + 1 + length);
            match &rest[at + 1..end] {
                "" => out.push('#'),
                name => out.push_str(&self.tag_for(name)?),
            }
            rest = &rest[end..];
        }

        out.push_str(rest);
        Ok(out)
    }

    fn tag_for(&self, name: &str) -> Result<String, String> {
        if let Some(literal) = name.strip_prefix("raw") {
            return Ok(format!("#{literal}"));
        }
        if name == "?" {
            return self
                .last_tag
                .clone()
                .ok_or_else(|| "no tag has been matched yet".to_owned());
        }

        let (name, attempt) = name.split_once('.').unwrap_or((name, "0"));
        let number = self
            .tags
            .get(name)
            .ok_or_else(|| format!("tag #{name} is unbound"))?;
        let attempt = match attempt {
            "?" => self.last_attempt.get(name).copied().unwrap_or(0),
            attempt => attempt
                .parse()
                .map_err(|_| format!("invalid attempt number: {attempt}"))?,
        };

        Ok(format_tag(*number, attempt))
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
        if let Some((number, attempt)) = tag(word) {
            return match self.tags.iter().find(|(_, known)| **known == number) {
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

fn format_tag(number: u64, attempt: u32) -> String {
    match attempt {
        0 => format!("#{number}"),
        attempt => format!("#{number}.{attempt}"),
    }
}

/// Parses `#NUMBER` or `#NUMBER.ATTEMPT`.
fn tag(word: &str) -> Option<(u64, u32)> {
    let text = word.strip_prefix('#')?;
    match text.split_once('.') {
        None => Some((text.parse().ok()?, 0)),
        Some((number, attempt)) => Some((number.parse().ok()?, attempt.parse().ok()?)),
    }
}

/// Distinguishes a tag variable from a key such as `#-`.
fn is_tag_name(name: &str) -> bool {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'.' || byte == b'?';
    !name.is_empty() && name.bytes().all(allowed)
}

fn field(text: &str) -> Result<Field, String> {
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
        let (name, attempt) = tag.split_once('.').unwrap_or((tag, "0"));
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
        return Ok(Field::Range(from, to));
    }

    Ok(Field::Literal(text.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matches(pattern: &str, line: &str, bindings: &mut Bindings) -> bool {
        Pattern::parse(pattern)
            .expect("valid pattern")
            .matches(line, bindings)
    }

    #[test]
    fn matches_fields() {
        let bindings = &mut Bindings::default();
        assert!(matches("A k 30 0", "A k 30 0", bindings));
        assert!(!matches("A k 30 0", "A k 30", bindings));
        assert!(!matches("A k 30", "A k 30 0", bindings));

        assert!(matches("A k 30 4.5..5", "A k 30 4.831", bindings));
        assert!(!matches("A k 30 4.5..5", "A k 30 5.1", bindings));
        assert!(!matches("A k 30 4.5..5", "A k 30 -", bindings));

        assert!(matches("H 1 ...", "H 1 id=x name=y", bindings));
        assert!(matches("K k 1 *", "K k 1 30", bindings));
    }

    #[test]
    fn tags_bind_uniquely() {
        let bindings = &mut Bindings::default();

        // `#1` binds to 7. After that, it matches no other number, and no other variable matches 7.
        assert!(matches("A k #1", "A k #7", bindings));
        assert!(matches("A k #1.1", "A k #7.1", bindings));
        assert!(!matches("A k #1.1", "A k #7.2", bindings));
        assert!(!matches("A k #1", "A k #8", bindings));
        assert!(!matches("A k #2", "A k #7", bindings));

        // `?` matches any attempt, or any tag.
        assert!(matches("A k #2.?", "A k #8.3", bindings));
        assert!(matches("R k #?", "R k #9", bindings));

        // Replies use the bound values.
        assert_eq!(bindings.substitute("A k 1 #1").as_deref(), Ok("A k 1 #7"));
        assert_eq!(
            bindings.substitute("A k 1 #1.4\nT k #2.?\n").as_deref(),
            Ok("A k 1 #7.4\nT k #8.3\n")
        );
        assert_eq!(bindings.substitute("R k ok #?").as_deref(), Ok("R k ok #9"));
        assert_eq!(
            bindings.substitute("R k ok #raw77").as_deref(),
            Ok("R k ok #77")
        );

        // `#-` is a key rather than a variable.
        assert_eq!(bindings.substitute("A #- 1 #1").as_deref(), Ok("A #- 1 #7"));
        assert!(matches("A #- #1", "A #- #7", bindings));

        assert_eq!(
            bindings.substitute("R k ok #5"),
            Err("tag #5 is unbound".to_owned())
        );
        assert_eq!(bindings.normalize("A k #8.3"), "A k #2.3");
    }

    #[test]
    fn client_id_binds_once() {
        let bindings = &mut Bindings::default();
        let one = "0123456789abcdef0123456789abcdef";
        let two = "f123456789abcdef0123456789abcdef";

        assert!(!matches("H 1 id=<id>", "H 1 id=12", bindings));
        assert!(matches("H 1 id=<id>", &format!("H 1 id={one}"), bindings));
        assert!(matches("H 1 id=<id>", &format!("H 1 id={one}"), bindings));
        assert!(!matches("H 1 id=<id>", &format!("H 1 id={two}"), bindings));
        assert_eq!(bindings.normalize(&format!("H 1 id={one}")), "H 1 id=<id>");
    }
}
