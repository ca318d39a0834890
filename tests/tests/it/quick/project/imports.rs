//! No import cycle joins two top-level modules of a crate, or two modules of the mount or of the client library.
//!
//! The test reads the paths that begin with `crate::` or `super::` as text. A name that `lib.rs` re-exports counts for its module.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use brickyard_tests::Run;

/// For each module, the modules that it imports.
type Imports = BTreeMap<String, BTreeSet<String>>;

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|char: char| !char.is_alphanumeric() && char != '_').filter(|word| !word.is_empty())
}

/// The code of a file, or of all files below a directory, without comments. `depth` is the number of `super::` that
/// lead from that module to `parent`. Each path through `parent` begins with `PARENT::` in the result.
fn code(path: &Path, parent: &str, depth: usize) -> Result<String> {
    if path.is_dir() {
        let of_entry = |path: &Path| code(path, parent, depth + usize::from(!path.ends_with("mod.rs")));
        return std::fs::read_dir(path)?.map(|entry| of_entry(&entry?.path())).collect();
    }
    if path.extension().is_none_or(|extension| extension != "rs") {
        return Ok(String::new());
    }
    let text = std::fs::read_to_string(path)?;
    let text: String =
        text.lines().flat_map(|line| [line.split("//").next().unwrap_or(line), "\n"]).collect();
    let text = text.replace(&format!("{parent}::"), "PARENT::");
    // Only a file's own imports begin a line. Those of its tests are one module deeper.
    Ok(text.replace(&format!("\nuse {}", "super::".repeat(depth)), "\nuse PARENT::"))
}

/// The first segment of each path at the start of `text`: `a` for `a::b`, and `a` and `c` for `{a::{b}, c}`.
fn first_segments(text: &str) -> Vec<&str> {
    let mut starts = vec![0];
    let mut depth = 0;
    for (at, char) in text.char_indices() {
        match char {
            '{' => depth += 1,
            '}' => depth -= 1,
            ',' if depth == 1 => starts.push(at),
            _ => {}
        }
        if depth == 0 {
            break;
        }
    }
    let item = |start: usize| words(text[start..].split('}').next()?).next();
    starts.into_iter().filter_map(item).collect()
}

/// `parent` is the path of the module whose directory is `src`.
fn imports(src: &Path, parent: &str) -> Result<Imports> {
    let mut modules = BTreeMap::<String, String>::new();
    for entry in std::fs::read_dir(src)? {
        let path = entry?.path();
        let name = path.file_stem().context("a file without a name")?.to_string_lossy().into_owned();
        modules.entry(name).or_default().push_str(&code(&path, parent, 1)?);
    }
    let root = modules.remove(if parent == "crate" { "lib" } else { "mod" }).unwrap_or_default();
    let mut owners: BTreeMap<&str, &str> =
        modules.keys().map(|name| (name.as_str(), name.as_str())).collect();
    for export in root.split("use ").skip(1).filter_map(|rest| rest.split(';').next()) {
        let mut names = words(export).filter(|word| *word != "self");
        if let Some(module) = names.next().filter(|first| modules.contains_key(*first)) {
            names.for_each(|name| _ = owners.entry(name).or_insert(module));
        }
    }
    let imported_by = |(name, code): (&String, &String)| {
        let named = code.split("PARENT::").skip(1).flat_map(first_segments);
        let others = named.filter_map(|word| owners.get(word)).filter(|owner| **owner != name);
        (name.clone(), others.map(|owner| (*owner).to_owned()).collect())
    };
    Ok(modules.iter().map(imported_by).collect())
}

/// The modules that are in a cycle or import one.
fn cyclic(mut imports: Imports) -> Imports {
    while let Some(leaf) = imports.iter().find(|(_, others)| others.is_empty()).map(|(name, _)| name.clone())
    {
        imports.remove(&leaf);
        imports.values_mut().for_each(|others| _ = others.remove(&leaf));
    }
    imports
}

#[test]
fn top_level_modules_form_no_cycle() -> Result<()> {
    let metadata = Run::new("cargo").args(["metadata", "--format-version=1", "--no-deps", "--offline"]);
    let metadata: serde_json::Value =
        serde_json::from_slice(&metadata.cwd(env!("CARGO_MANIFEST_DIR")).ok()?.stdout)?;
    let packages = metadata["packages"].as_array().context("no packages")?;
    let manifests = packages.iter().filter_map(|package| package["manifest_path"].as_str());
    let sources: Vec<PathBuf> = manifests
        .map(|manifest| Path::new(manifest).with_file_name("src"))
        .filter(|src| src.is_dir())
        .collect();
    ensure!(sources.len() > 10, "too few crates were found: {sources:?}");
    for src in sources {
        let cycles = cyclic(imports(&src, "crate")?);
        ensure!(cycles.is_empty(), "{} has an import cycle among {cycles:?}", src.display());
    }
    Ok(())
}

#[test]
fn modules_of_the_mount_and_of_the_client_form_no_cycle() -> Result<()> {
    for module in ["mount", "client"] {
        let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("../fs-client/src").join(module);
        let imports = imports(&src, &format!("crate::{module}"))?;
        ensure!(imports.values().any(|others| others.len() > 2), "too few imports were found: {imports:?}");
        let cycles = cyclic(imports);
        ensure!(cycles.is_empty(), "{module} has an import cycle among {cycles:?}");
    }
    Ok(())
}

#[test]
fn cycle_through_a_group_and_a_reexport_is_found() -> Result<()> {
    let src = tempfile::tempdir()?;
    for (name, code) in [
        ("lib.rs", "pub use a::Thing;"),
        ("a.rs", "use crate::{c::{One, Two}, b};"),
        ("b.rs", "fn make() -> crate::Thing {}"),
        ("c.rs", "// crate::a"),
    ] {
        std::fs::write(src.path().join(name), code)?;
    }
    let cycles = cyclic(imports(src.path(), "crate")?);
    ensure!(cycles.keys().eq(["a", "b"]), "{cycles:?}");
    Ok(())
}
