//! Checks the links and samples of every Markdown file in the repository, and the width of prose and comments. External
//! links are not fetched.

use pulldown_cmark::{BrokenLink, CodeBlockKind, Event, Options, Parser, Tag, TagEnd};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

const COLUMNS_MAX: usize = 120;
/// Programs write these files, with one line per paragraph.
const GENERATED: [&str; 4] = ["bench/latest.md", "reference/commands.md", "reference/settings.md", "membership/pb.rs"];

#[derive(Debug, Default)]
struct Page {
    anchors: BTreeSet<String>,
    links: Vec<String>,
    /// The labels of `[text][label]` links that have no definition.
    undefined: Vec<String>,
    /// The language and attributes of each fenced code block.
    fences: Vec<String>,
    /// The lines of Rust samples that rustdoc hides, but Markdown viewers show.
    hidden: Vec<String>,
}

impl Page {
    fn read(path: &Path) -> Self {
        let text = fs::read_to_string(path).expect("a text file");
        let (mut page, mut undefined, mut heading) = (Self::default(), Vec::new(), String::new());
        let mut in_sample = false;
        let broken = |link: BrokenLink<'_>| {
            if link.link_type == pulldown_cmark::LinkType::Reference {
                undefined.push(link.reference.to_string());
            }
            None
        };
        for event in Parser::new_with_broken_link_callback(&text, Options::ENABLE_TABLES, Some(broken)) {
            match event {
                Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) => {
                    page.links.push(dest_url.to_string())
                }
                Event::Start(Tag::CodeBlock(CodeBlockKind::Fenced(info))) => {
                    in_sample = info.starts_with("rust");
                    page.fences.push(info.to_string());
                }
                Event::End(TagEnd::CodeBlock) => in_sample = false,
                Event::Text(code) if in_sample => {
                    page.hidden.extend(code.lines().filter(|line| line.starts_with("# ")).map(String::from));
                }
                Event::Start(Tag::Heading { .. }) => heading.clear(),
                Event::Text(text) | Event::Code(text) => heading.push_str(&text),
                Event::End(TagEnd::Heading(_)) => page.add_anchor(&heading),
                _ => {}
            }
        }
        Self { undefined, ..page }
    }

    /// GitHub's rule: lower case, hyphens for spaces, no other punctuation, and a number for a repeated heading.
    fn add_anchor(&mut self, heading: &str) {
        let base =
            heading.to_lowercase().replace(' ', "-").replace(|c: char| !c.is_alphanumeric() && !"-_".contains(c), "");
        let (mut anchor, mut repeats) = (base.clone(), 0);
        while !self.anchors.insert(anchor) {
            repeats += 1;
            anchor = format!("{base}-{repeats}");
        }
    }
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").canonicalize().expect("the repository")
}

fn files(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() && !path.ends_with("target") && !path.ends_with(".git") {
            found.extend(files(&path, extension));
        } else if path.extension().is_some_and(|e| e == extension) {
            found.push(path);
        }
    }
    found
}

fn pages(root: &Path) -> BTreeMap<PathBuf, Page> {
    files(root, "md").into_iter().map(|path| (path.clone(), Page::read(&path))).collect()
}

/// Returns `page: link` for each link that leads to no file or heading under `root`.
fn broken_links(root: &Path) -> Vec<String> {
    let (pages, mut broken) = (pages(root), Vec::new());
    for (path, page) in &pages {
        let leads_somewhere = |link: &str| {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { path.clone() } else { path.with_file_name(file) };
            let Ok(target) = target.canonicalize() else { return false };
            target.starts_with(root)
                && (anchor.is_empty() || pages.get(&target).is_none_or(|to| to.anchors.contains(anchor)))
        };
        let name = path.strip_prefix(root).expect("found there").display();
        let dead = page.links.iter().filter(|link| !link.contains("://") && !leads_somewhere(link));
        broken.extend(dead.chain(&page.undefined).map(|link| format!("{name}: {link}")));
    }
    broken
}

/// The numbers of the lines of prose that are too wide. Code blocks, tables and headings cannot be wrapped.
fn wide_lines(text: &str, prose_of: impl Fn(&str) -> Option<&str>) -> Vec<usize> {
    let (mut wide, mut in_code) = (Vec::new(), false);
    for (number, line) in (1..).zip(text.lines()) {
        let Some(prose) = prose_of(line).map(str::trim_start) else { continue };
        in_code ^= prose.starts_with("```");
        let can_wrap = !in_code && !prose.starts_with(['|', '#', '!']) && prose.contains(' ');
        if can_wrap && line.chars().count() > COLUMNS_MAX {
            wide.push(number);
        }
    }
    wide
}

fn comment_of(line: &str) -> Option<&str> {
    Some(line.trim_start().strip_prefix("//")?.trim_start_matches(['/', '!']))
}

#[test]
fn prose_and_comments_fit_120_columns() {
    let mut wide = Vec::new();
    for path in ["md", "rs"].into_iter().flat_map(|extension| files(&root(), extension)) {
        if GENERATED.iter().any(|name| path.ends_with(name)) {
            continue;
        }
        let text = fs::read_to_string(&path).expect("a text file");
        let is_rust = path.extension().is_some_and(|extension| extension == "rs");
        let lines = wide_lines(&text, |line| if is_rust { comment_of(line) } else { Some(line) });
        wide.extend(lines.iter().map(|line| format!("{}:{line}", path.display())));
    }
    assert_eq!(wide, [""; 0]);
}

#[test]
fn only_wide_prose_is_reported() {
    let long = "word ".repeat(25);
    let text = format!("/// {long}\n/// | {long}\n/// ```\n/// {long}\n/// ```\nlet {long}\n    // {long}\n// short");
    assert_eq!(wide_lines(&text, comment_of), [1, 7]);
}

#[test]
fn every_link_leads_to_a_file_and_heading() {
    assert_eq!(broken_links(&root()), [""; 0]);
}

#[test]
fn links_to_missing_files_headings_and_labels_are_found() -> std::io::Result<()> {
    let dir = tempfile::tempdir()?;
    fs::write(dir.path().join("a.md"), "# 1. Use `read_index`, twice\n# Same\n# Same\n")?;
    let good = "# B\n[a](a.md#1-use-read_index-twice) [a](a.md#same-1) [b](#b) `[code](none)`";
    fs::write(dir.path().join("b.md"), format!("{good} [x](a.md#b) ![x](c.svg) [x](..) [x][label]"))?;
    assert_eq!(broken_links(&dir.path().canonicalize()?), ["b.md: a.md#b", "b.md: c.svg", "b.md: ..", "b.md: label"]);
    Ok(())
}

#[test]
fn every_rust_sample_is_compiled() {
    let root = root();
    let included = include_str!("lib.rs").split("include_str!(\"").skip(1).filter_map(|rest| rest.split('"').next());
    let included: Vec<_> = included.filter_map(|file| root.join("docs").join(file).canonicalize().ok()).collect();
    for (path, page) in pages(&root) {
        assert_eq!(page.hidden, [""; 0], "{} has hidden lines", path.display());
        for fence in &page.fences {
            assert!(!fence.contains("ignore"), "{}: use no_run instead of {fence}", path.display());
            assert!(!fence.starts_with("rust") || included.contains(&path), "list {} in docs/lib.rs", path.display());
        }
    }
    for path in files(&root, "rs") {
        let text = fs::read_to_string(&path).expect("a text file");
        let mut fences = text.lines().filter_map(|line| line.trim_start_matches([' ', '/', '!']).strip_prefix("```"));
        assert!(!fences.any(|fence| fence.contains("ignore")), "{} has an ignored sample", path.display());
    }
}
