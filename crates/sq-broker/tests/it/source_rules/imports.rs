//! Finds the paths that the source files name, and follows them to the modules that define them.
//!
//! It reads tokens, not syntax, so it does not see method calls or paths that a macro assembles.

use std::collections::{BTreeMap, BTreeSet};

/// A module or an item. A resolved one starts with its crate's name.
pub(super) type Path<'a> = Vec<&'a str>;

/// A path that a module names, in a `use` declaration or in its code.
pub(super) struct Import<'a> {
    pub(super) file: &'a str,
    pub(super) module: Path<'a>,
    pub(super) path: Path<'a>,
}

/// The modules and imports of a workspace, without its tests.
#[derive(Default)]
pub(super) struct Imports<'a> {
    pub(super) all: Vec<Import<'a>>,
    /// The modules that have files below them.
    pub(super) folders: BTreeSet<Path<'a>>,
    modules: BTreeSet<Path<'a>>,
    /// The path behind each name that a module's `use` declarations bind.
    names: BTreeMap<Path<'a>, Path<'a>>,
    globs: BTreeMap<Path<'a>, Vec<Path<'a>>>,
}

impl<'a> Imports<'a> {
    /// Reads a crate from `root` on, following its `mod` declarations into `files`.
    pub(super) fn add_crate(
        &mut self,
        name: &'a str,
        root: &str,
        files: &'a BTreeMap<String, String>,
    ) {
        let mut pending = vec![(vec![name], root.to_owned())];
        let src = root.rsplit_once('/').unwrap().0;
        while let Some((module, file)) = pending.pop() {
            let (file, text) = files.get_key_value(&file).expect(&file);
            for child in self.add_file(file, module, &tokens(text)) {
                let stem = format!("{src}/{}", child[1..].join("/"));
                let mut file = format!("{stem}.rs");
                if !files.contains_key(&file) {
                    file = format!("{stem}/mod.rs");
                }
                self.folders.insert(child[..child.len() - 1].to_vec());
                pending.push((child, file));
            }
        }
    }

    /// Returns the modules that the file declares without a body.
    fn add_file(
        &mut self,
        file: &'a str,
        mut module: Path<'a>,
        mut rest: &[&'a str],
    ) -> Vec<Path<'a>> {
        self.modules.insert(module.clone());
        let (mut children, mut depth, mut inline_depths) = (Vec::new(), 0, Vec::new());
        while let Some(&token) = rest.first() {
            let (mut length, mut paths) = (1, Vec::new());
            match token {
                "#" if rest.starts_with(&["#", "[", "cfg", "(", "test", ")"]) => {
                    length = item_length(rest);
                }
                "mod" if rest[2] == ";" => children.push([&module[..], &rest[1..2]].concat()),
                "mod" => {
                    module.push(rest[1]);
                    self.modules.insert(module.clone());
                    inline_depths.push(depth);
                }
                "{" => depth += 1,
                "}" => {
                    depth -= 1;
                    if inline_depths.pop_if(|opened| *opened == depth).is_some() {
                        module.pop();
                    }
                }
                "pub" | "use" if (token == "use" && rest[1] != "<") || rest[1] == "use" => {
                    let is_export = token == "pub";
                    length = rest.iter().position(|token| *token == ";").unwrap();
                    paths = self.add_use(&module, &rest[1 + usize::from(is_export)..=length]);
                }
                _ if rest.get(1) == Some(&"::") => {
                    while rest.get(length) == Some(&"::") && is_word(rest[length + 1].as_bytes()[0])
                    {
                        length += 2;
                    }
                    paths.push(rest[..length].iter().step_by(2).copied().collect());
                }
                _ => {}
            }
            for path in paths {
                // A path that starts with a type was counted where that type was imported.
                if !path[0].starts_with(char::is_uppercase) {
                    self.all.push(Import {
                        file,
                        module: module.clone(),
                        path,
                    });
                }
            }
            rest = &rest[length..];
        }
        children
    }

    /// Records the names that a `use` tree binds, and returns its paths.
    fn add_use(&mut self, module: &Path<'a>, tree: &[&'a str]) -> Vec<Path<'a>> {
        let (mut paths, mut path, mut prefixes, mut name) =
            (Vec::new(), Vec::new(), Vec::new(), None);
        let mut tree = tree.iter().copied();
        while let Some(token) = tree.next() {
            match token {
                "::" => {}
                "as" => name = tree.next(),
                "{" => {
                    prefixes.push(path.len());
                    name = None;
                }
                "self" if !path.is_empty() => name = path.last().copied(),
                "*" => name = Some(token),
                "," | "}" | ";" => {
                    if let Some(name) = name.take() {
                        if name == "*" {
                            self.globs
                                .entry(module.clone())
                                .or_default()
                                .push(path.clone());
                        } else {
                            self.names
                                .insert([&module[..], &[name]].concat(), path.clone());
                        }
                        paths.push(path.clone());
                    }
                    if token == "}" {
                        prefixes.pop();
                    }
                    path.truncate(prefixes.last().copied().unwrap_or(0));
                }
                _ => {
                    path.push(token);
                    name = Some(token);
                }
            }
        }
        paths
    }

    /// The modules that re-export what `path` names in `module`, and last the one that defines it.
    /// Empty for a path outside the workspace.
    pub(super) fn resolve(&self, module: &[&'a str], path: &[&'a str]) -> Vec<Path<'a>> {
        let mut trail = Vec::new();
        self.follow(module, path, &mut trail, 0);
        trail
    }

    /// Returns the module that `path` names, if it names one.
    fn follow(
        &self,
        module: &[&'a str],
        path: &[&'a str],
        trail: &mut Vec<Path<'a>>,
        depth: u8,
    ) -> Option<Path<'a>> {
        let mut at = module.to_vec();
        for (index, &name) in path.iter().enumerate() {
            match name {
                "crate" => at.truncate(1),
                "self" => {}
                "super" => drop(at.pop()),
                _ if index == 0 && self.modules.contains(&vec![name]) => at = vec![name],
                _ => {
                    let owner = self.owner(&at, name, depth);
                    let item = [&owner.as_ref().unwrap_or(&at)[..], &[name]].concat();
                    if self.modules.contains(&item) {
                        at = item;
                        continue;
                    }
                    if index > 0 {
                        trail.push(at);
                    }
                    let (owner, source) = (owner?, self.names.get(&item)?);
                    // A function and a crate can share a name, which looks like a loop.
                    at = self.follow(&owner, source, trail, (depth < 16).then_some(depth + 1)?)?;
                }
            }
        }
        trail.push(at.clone());
        Some(at)
    }

    /// The module that has `name` as a child or an import: `module`, or one that it imports with a glob.
    fn owner(&self, module: &Path<'a>, name: &'a str, depth: u8) -> Option<Path<'a>> {
        let has_name = |module: &Path<'a>| {
            let item = [&module[..], &[name]].concat();
            self.modules.contains(&item) || self.names.contains_key(&item)
        };
        if has_name(module) {
            return Some(module.clone());
        }
        let globs = self.globs.get(module).filter(|_| depth < 4)?;
        let mut sources = globs
            .iter()
            .filter_map(|glob| self.follow(module, glob, &mut Vec::new(), depth + 1));
        sources.find(has_name)
    }
}

/// The number of tokens in the item, field or match arm that starts with an attribute.
fn item_length(tokens: &[&str]) -> usize {
    let (mut depth, mut is_item) = (0, false);
    for (index, token) in tokens.iter().enumerate() {
        match *token {
            "fn" | "impl" | "struct" | "enum" | "type" | "const" => is_item = true,
            "{" | "(" | "[" => depth += 1,
            "}" | ")" | "]" if depth == 0 => return index,
            "}" if depth == 1 => return index + 1,
            "}" | ")" | "]" => depth -= 1,
            ";" if depth == 0 => return index + 1,
            "," if depth == 0 && !is_item => return index + 1,
            _ => {}
        }
    }
    tokens.len()
}

fn is_word(byte: u8) -> bool {
    matches!(byte, b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'_' | 128..)
}

/// Splits Rust into words and punctuation, and drops comments and string and character literals.
fn tokens(text: &str) -> Vec<&str> {
    let (bytes, mut tokens, mut at) = (text.as_bytes(), Vec::new(), 0);
    let after = |from: usize, end: &str| {
        text[from..]
            .find(end)
            .map_or(text.len(), |n| from + n + end.len())
    };
    while at < bytes.len() {
        let start = at;
        at += 1;
        match bytes[start] {
            b' ' | b'\n' => {}
            b'/' if bytes[at] == b'/' => {
                while at < bytes.len() && bytes[at] != b'\n' {
                    at += 1;
                }
            }
            b'/' if bytes[at] == b'*' => at = after(at, "*/"),
            b'"' => {
                while bytes[at] != b'"' {
                    at += 1 + usize::from(bytes[at] == b'\\');
                }
                at += 1;
            }
            b'\'' if bytes[at] == b'\\' => at = after(at + 2, "'"),
            b'\'' if bytes[at] >= 128 || bytes[at + 1] == b'\'' => at = after(at, "'"),
            b':' if bytes[at] == b':' => {
                at += 1;
                tokens.push("::");
            }
            byte if is_word(byte) => {
                while at < bytes.len() && is_word(bytes[at]) {
                    at += 1;
                }
                let word = &text[start..at];
                if at - start <= 2 && matches!((word, bytes[at]), ("r" | "br", b'"' | b'#')) {
                    let hashes = bytes[at..].iter().take_while(|byte| **byte == b'#').count();
                    if bytes[at + hashes] == b'"' {
                        at = after(at + hashes + 1, &format!("\"{}", "#".repeat(hashes)));
                    }
                } else {
                    tokens.push(word);
                }
            }
            _ => tokens.push(&text[start..at]),
        }
    }
    tokens
}
