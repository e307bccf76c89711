//! Reads a template file, and shows each mistake at its place in the text.

use std::fmt;
use std::path::{Path, PathBuf};

use knot_spaces::templates::definition::Definition;
use knot_spaces::templates::{Complaint, FileFormat, Mistake, Template, TemplateFile};

use crate::excerpt::Excerpt;

/// [`read_file`] refuses a longer text.
pub const FILE_BYTES_MAX: u64 = 1 << 20;
const EXCERPTS_MAX: usize = 16;

/// Why a template file was refused.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FileError {
    /// The file's extension names neither TOML nor YAML.
    #[error("{} has an unsupported extension: use .toml, .yaml or .yml", .0.display())]
    NoFormat(PathBuf),
    /// The file exceeds [`FILE_BYTES_MAX`].
    #[error("{} is larger than {FILE_BYTES_MAX} bytes: a template holds one job, not what is inside its image", .0.display())]
    TooLarge(PathBuf),
    /// The file has syntax errors or invalid values.
    #[error("{0}")]
    Wrong(Mistakes),
}

/// Errors with source excerpts.
#[derive(Debug)]
pub struct Mistakes {
    excerpts: Vec<Excerpt>,
    /// The number of mistakes beyond [`EXCERPTS_MAX`].
    more: usize,
}

impl fmt::Display for Mistakes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, excerpt) in self.excerpts.iter().enumerate() {
            if at > 0 {
                f.write_str("\n\n")?;
            }
            write!(f, "{excerpt}")?;
        }
        if self.more > 0 {
            write!(f, "\n\nand {} more", self.more)?;
        }
        Ok(())
    }
}

/// Parses a template and leaves its id empty. The extension selects the format. `variables` lists the defined template
/// variables; `None` accepts any.
pub fn read_file(path: &Path, text: &str, variables: Option<&[String]>) -> Result<Template, FileError> {
    read(path, text, |file, format| file.parse(format, variables))
}

/// As [`read_file`], but also returns the keys that a [`Template`] has no field for, such as `idle_timeout`, and the
/// warnings about keys that the file omits.
pub fn read_definition(path: &Path, text: &str) -> Result<(Definition, Vec<Complaint>), FileError> {
    read(path, text, |file, format| file.definition(format))
}

fn read<T>(
    path: &Path,
    text: &str,
    parse: impl FnOnce(&TemplateFile<'_>, FileFormat) -> Result<T, Vec<Mistake>>,
) -> Result<T, FileError> {
    if u64::try_from(text.len()).is_ok_and(|bytes| bytes > FILE_BYTES_MAX) {
        return Err(FileError::TooLarge(path.to_owned()));
    }

    let extension = path.extension().and_then(|extension| extension.to_str()).unwrap_or_default();
    let format = match extension.to_ascii_lowercase().as_str() {
        "toml" => FileFormat::Toml,
        "yaml" | "yml" => FileFormat::Yaml,
        _ => return Err(FileError::NoFormat(path.to_owned())),
    };

    let file = TemplateFile::new(text);
    parse(&file, format).map_err(|mistakes| {
        let more = mistakes.len().saturating_sub(EXCERPTS_MAX);
        let excerpt = |mistake: Mistake| Excerpt::new(path, file.text(), mistake.span, mistake.message, mistake.hint);
        FileError::Wrong(Mistakes { excerpts: mistakes.into_iter().take(EXCERPTS_MAX).map(excerpt).collect(), more })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(name: &str, text: &str) -> Result<Template, FileError> {
        read_file(Path::new(name), text, None)
    }

    #[test]
    fn the_extension_selects_the_format() {
        let yaml = read("t.YML", "name: a\nplatform: manual\n").unwrap();
        assert_eq!(read("t.toml", "name = 'a'\nplatform = 'manual'\n").unwrap(), yaml);
    }

    #[test]
    fn mistakes_are_shown_where_they_are() {
        for (name, text, wording) in [
            ("t.txt", "", "t.txt has an unsupported extension"),
            ("t.yaml", "name: a\nplatfrom: podman\njob: \"image: a\"\n", "t.yaml:2:1: platfrom: unknown key"),
            ("t.yaml", "name: a\nplatfrom: podman\njob: \"image: a\"\n", "= did you mean `platform`?"),
            ("t.toml", "name = 'a'\nplatfrom = 'podman'\n", "t.toml:2:1: platfrom: unknown key"),
            ("t.toml", "name = 'a'\nactive = 'yes'\n", "t.toml:2:10: active: must be true or false"),
            ("t.toml", "name = 'a'\n[[ports]]\nport = 70000\n", "t.toml:3:8: ports[0].port: must be a whole number"),
            ("t.toml", "name = 'a'\nname = 'b'\n", "t.toml:2:1: invalid TOML: duplicate key"),
            ("t.toml", "platform = 'manual'\n", "t.toml:1:1: name: is missing"),
            ("t.yaml", "name: a\nzones: [gb, \"!gb\"]\nplatform: manual\n", "t.yaml:2:13: zones[1]: gb is both named"),
            ("t.yaml", "name: a\njob: |\n  image: a\n  prots: []\n", "t.yaml:4:3: job, prots: unknown key"),
            ("t.toml", "name = 'a'\njob = '''\nimage: a\nprots: []\n'''\n", "t.toml:4:1: job, prots: unknown key"),
            ("t.toml", "name = 'a'\njob = 'image: a b'\n", "t.toml:2:1: job, image: is not a valid image"),
            ("t.yaml", "name: a\nschedule:\n  - from: 25:00\n", "t.yaml:3:11: schedule[0].from: is not a valid time"),
        ] {
            let error = read(name, text).unwrap_err().to_string();
            assert!(error.contains(wording), "{text}\n{wording}\n{error}");
        }
        let many: String = (0..40).map(|at| format!("key{at} = 1\n")).collect();
        let error = read("t.toml", &many).unwrap_err().to_string();
        assert!(error.ends_with("and 24 more"), "{error}");
    }

    #[test]
    fn typing_errors_get_hints() {
        for (name, text, wording) in [
            ("t.yaml", "name: a\n\tplatform: manual\n", "the line is indented with a tab: use spaces"),
            ("t.yaml", "name: a\nports:\n  - name: b\n\t  port: 80\n", "the line is indented with a tab: use spaces"),
            ("t.yaml", "```yaml\nname: a\n```\n", "remove the lines that begin with ```"),
            ("t.toml", "```toml\nname = 'a'\n```\n", "remove the lines that begin with ```"),
            ("t.toml", "name = “a”\n", "it contains `“` (U+201C): type \" instead"),
            ("t.yaml", "name: “a”\n", "name: is in typographic quotes"),
            (
                "t.yaml",
                "name: a\nplatform:\u{a0}manual\n",
                "it contains a no-break space (U+00A0): type a space instead",
            ),
            ("t.yaml", "name: a\nplatform: ｍanual\n", "it contains `ｍ` (U+FF4D): type m instead"),
            ("t.yaml", "name: a\nzones:\n  – gb\n", "it contains `–` (U+2013): type - instead"),
            ("t.yaml", "name: a\nactive: “true”\n", "it contains `“` (U+201C): type \" instead"),
            ("t.yaml", "name: a\ncompute_units: 010\n", "begins with a zero, which some programs read as octal"),
            ("t.yaml", "name: \"a \"\n", "remove the spaces around it"),
            ("t.yaml", "name: a\njob: |\n  image: a\n  command: [“php”, -S]\n", "command[0]: is in typographic quotes"),
            ("t.yaml", "name: a\njob: |\n  image: a\n  environment:\n    - “A=b”\n", "is in typographic quotes"),
        ] {
            let error = read(name, text).unwrap_err().to_string();
            assert!(error.contains(wording), "{text}\n{wording}\n{error}");
        }
    }
}
