//! The files of the web page, embedded in the program without a build step. `front::http::ui`
//! serves them. Begin reading at `main.js`; `docs/web.md` says what the page shows.

/// Lets the page load only its own files, and talk only to the node that served it. Browsers that
/// support Trusted Types also refuse to parse any string as HTML, so a stored key or value cannot
/// inject a script.
pub const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; \
    style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; \
    frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";

/// One file of this directory.
#[derive(Clone, Copy, Debug)]
pub struct File {
    pub name: &'static str,
    pub text: &'static str,
}

macro_rules! embed {
    ($name:literal) => {
        File { name: $name, text: include_str!($name) }
    };
}

pub const PAGE: File = embed!("index.html");

/// The files that [`PAGE`] loads.
pub static FILES: &[File] = &[
    embed!("access.js"),
    embed!("api.js"),
    embed!("changes.js"),
    embed!("cluster.js"),
    embed!("clusters.js"),
    embed!("deletion.js"),
    embed!("dom.js"),
    embed!("drawing.css"),
    embed!("drawing.js"),
    embed!("editor.js"),
    embed!("explain.js"),
    embed!("folders.js"),
    embed!("fullness.js"),
    embed!("health.js"),
    embed!("icon.svg"),
    embed!("keys.js"),
    embed!("leases.js"),
    embed!("live.js"),
    embed!("log.js"),
    embed!("main.js"),
    embed!("page.css"),
    embed!("rates.js"),
    embed!("rights.js"),
    embed!("shards.js"),
    embed!("space.js"),
    embed!("top.js"),
];

impl File {
    pub fn content_type(&self) -> &'static str {
        match self.name.rsplit('.').next() {
            Some("html") => "text/html; charset=utf-8",
            Some("css") => "text/css; charset=utf-8",
            Some("svg") => "image/svg+xml; charset=utf-8",
            _ => "text/javascript; charset=utf-8",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_files_together_have_less_than_135_kb() {
        let bytes: usize = FILES.iter().chain([&PAGE]).map(|file| file.text.len()).sum();
        assert!(bytes < 135_000, "{bytes} bytes");
    }

    /// Not every browser enforces Trusted Types, so the scripts must avoid these functions anyway.
    #[test]
    fn no_script_parses_text_as_html() {
        for file in FILES {
            for name in ["innerHTML", "outerHTML", "insertAdjacentHTML", "document.write"] {
                assert!(!file.text.contains(name), "{} uses {name}", file.name);
            }
        }
    }
}
