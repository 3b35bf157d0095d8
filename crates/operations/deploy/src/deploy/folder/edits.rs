//! Changes single lines of `cluster.env` and `admin.env`, and leaves the user's other lines alone.

use bbb_flags::read_text;

use super::Folder;
use crate::init::{ADMIN_FILE, assignment, replace_private};

impl Folder {
    /// Sets or removes variables in the file of settings. This value keeps the old ones.
    pub(in super::super) fn set_variables(
        &self,
        edits: &[(String, Option<String>)],
    ) -> anyhow::Result<()> {
        self.edit_settings(|lines| {
            for (name, value) in edits {
                let new = value.as_ref().map(|value| assignment(name, value)).transpose()?;
                let old = self.variables.iter().find(|variable| variable.name == *name);
                match old.and_then(|variable| lines.get_mut(variable.line? - 1)) {
                    Some(line) => *line = new.unwrap_or_default(),
                    None => lines.extend(new),
                }
            }
            Ok(())
        })
    }

    pub(in super::super) fn add_comment(&self, text: &str) -> anyhow::Result<()> {
        self.edit_settings(|lines| {
            lines.push(format!("# {text}\n"));
            Ok(())
        })
    }

    /// If `admin.env` has the value of one of the `old` headers, it gets that of the `new`.
    pub(in super::super) fn replace_admin_secret(
        &self,
        old: &[String],
        new: &str,
    ) -> anyhow::Result<()> {
        let secret = |header: &str| header.split_once('=').map(|(_, value)| value.to_owned());
        let text = read_text(self.dir.join(ADMIN_FILE)).unwrap_or_default();
        let own = bbb_textfile::assignments(&text)
            .filter(|assignment| assignment.name == "BBB_TOKEN")
            .last();
        let own = own.filter(|own| old.iter().any(|header| secret(header).as_deref() == own.value));
        let Some((own, new)) = own.zip(secret(new)) else { return Ok(()) };
        let mut lines = lines_of(&text);
        lines[own.line - 1] = format!("export {}", assignment(own.name, &new)?);
        self.write(ADMIN_FILE, &lines.concat())
    }

    fn edit_settings(
        &self,
        edit: impl FnOnce(&mut Vec<String>) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let path = &self.settings_file;
        let text = read_text(path).map_err(|why| anyhow::anyhow!("{} {why}", path.display()))?;
        let mut lines = lines_of(&text);
        edit(&mut lines)?;
        replace_private(path, lines.concat().as_bytes())
    }
}

fn lines_of(text: &str) -> Vec<String> {
    text.lines().map(|line| format!("{line}\n")).collect()
}
