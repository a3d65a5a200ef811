//! Writes the table of the dashboard's files, `assets/ui`, with a gzip copy and an ETag for each.
//! The table is empty if the directory is missing.

use std::hash::{DefaultHasher, Hasher};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::{env, fs};

use flate2::Compression;
use flate2::write::GzEncoder;

fn main() -> io::Result<()> {
    // Cargo would rebuild every time if this named a directory that may be missing.
    println!("cargo::rerun-if-changed=assets");
    let out = PathBuf::from(env::var("OUT_DIR").map_err(io::Error::other)?);
    let root = Path::new("assets/ui");
    let mut files = if root.is_dir() { list_files(root)? } else { Vec::new() };
    files.sort();
    let mut table = String::from("&[\n");
    for (index, file) in files.iter().enumerate() {
        let content = fs::read(file)?;
        let mut gzip = GzEncoder::new(Vec::new(), Compression::best());
        gzip.write_all(&content)?;
        fs::write(out.join(format!("{index}.gz")), gzip.finish()?)?;
        fs::write(out.join(format!("{index}.raw")), &content)?;
        let mut hasher = DefaultHasher::new();
        hasher.write(&content);
        let etag = format!("W/\"{:016x}\"", hasher.finish());
        let path = format!("/{}", file.strip_prefix(root).map_err(io::Error::other)?.display());
        let [content, gzip] = ["raw", "gz"]
            .map(|kind| format!("include_bytes!(concat!(env!(\"OUT_DIR\"), \"/{index}.{kind}\"))"));
        table.push_str(&format!(
            "Asset {{ path: {path:?}, etag: {etag:?}, content: {content}, gzip: {gzip} }},\n"
        ));
    }
    fs::write(out.join("assets.rs"), table + "]\n")
}

fn list_files(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            files.extend(list_files(&path)?);
        } else {
            files.push(path);
        }
    }
    Ok(files)
}
