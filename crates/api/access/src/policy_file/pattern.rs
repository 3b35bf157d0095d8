//! The two small notations of the policy file: patterns with a `*`, and templates with `{claim}`.

use bbb_oidc::Claims;

/// The placeholder for the name of the identity.
const IDENTITY: &str = "identity";

/// A text in which one `*` stands for any characters.
#[derive(Clone)]
pub(super) struct Pattern(String);

impl Pattern {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        if text.is_empty() || text.matches('*').count() > 1 {
            return Err(format!("the pattern {text:?} must not be empty, and may have one *"));
        }
        Ok(Self(text.to_owned()))
    }

    pub(super) fn matches(&self, text: &str) -> bool {
        match self.0.split_once('*') {
            Some((start, end)) => text.strip_prefix(start).is_some_and(|rest| rest.ends_with(end)),
            None => self.0 == text,
        }
    }

    pub(super) fn matches_any_case(&self, text: &str) -> bool {
        Self(self.0.to_ascii_lowercase()).matches(&text.to_ascii_lowercase())
    }

    pub(super) fn text(&self) -> &str {
        &self.0
    }

    /// Whether it is a `*` alone.
    pub(super) fn is_any(&self) -> bool {
        self.0 == "*"
    }

    /// Whether it matches every text that `other` matches. Treating `other` as plain text is
    /// enough, because a `*` in it can be matched only by this pattern's `*`.
    pub(super) fn covers(&self, other: &Self) -> bool {
        self.matches(&other.0)
    }
}

/// A text with placeholders: each part is a literal text, and the placeholder after it.
pub(super) struct Template(Vec<(String, Option<String>)>);

impl Template {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let wrong = || format!("{text:?} must be a text with placeholders such as {{sub}}");
        let mut parts = Vec::new();
        for piece in text.split_inclusive('}') {
            let (literal, name) = match piece.strip_suffix('}') {
                Some(piece) => piece
                    .split_once('{')
                    .map(|(it, name)| (it, Some(name.trim())))
                    .ok_or_else(wrong)?,
                None => (piece, None),
            };
            if literal.contains('{')
                || name.is_some_and(|name| name.is_empty() || name.contains('{'))
            {
                return Err(wrong());
            }
            parts.push((literal.to_owned(), name.map(str::to_owned)));
        }
        if parts.is_empty() { Err(wrong()) } else { Ok(Self(parts)) }
    }

    /// The claims that it needs.
    pub(super) fn claims(&self) -> impl Iterator<Item = &str> {
        self.0.iter().filter_map(|(_, name)| name.as_deref()).filter(|name| *name != IDENTITY)
    }

    /// Fills in the placeholders. The result is never empty; the error names an unusable claim.
    pub(super) fn render(&self, claims: Option<&Claims>, identity: &str) -> Result<String, String> {
        let mut text = String::new();
        for (literal, name) in &self.0 {
            text += literal;
            match name.as_deref() {
                None => {}
                Some(IDENTITY) if !identity.is_empty() => text += identity,
                Some(name) => text += &single_claim(claims.unwrap_or(&Claims::new()), name)?,
            }
        }
        Ok(text)
    }
}

/// The value of a claim that must have exactly one.
pub(super) fn single_claim(claims: &Claims, name: &str) -> Result<String, String> {
    let values = bbb_oidc::claim(claims, name).map_err(|why| format!("the claim {name} {why}"))?;
    match <[String; 1]>::try_from(values) {
        Ok([value]) if !value.is_empty() => Ok(value),
        _ => Err(format!("the claim {name} is empty or not one text")),
    }
}
