//! What all pages have in common: the head, the order of parts, and that a part may be sent anew.

use std::collections::BTreeMap;

use hafleet_api::v1::problem::Level;
use hafleet_identity::Role;
use maud::{DOCTYPE, Markup, html};

use crate::fields::Fields;
use crate::fleet::{Refused, Seen};
use crate::visit::Visit;
use crate::{Person, Session, notice, pages};

/// The pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tab {
    Fleet,
    Backends,
    Spec,
    Blocks,
    Sources,
    Dns,
    Certificates,
    Members,
    Audit,
}

impl Tab {
    const ALL: [(Self, &str, &str); 9] = [
        (Self::Fleet, "fleet", "Fleet"),
        (Self::Backends, "backends", "Backends"),
        (Self::Spec, "spec", "Spec"),
        (Self::Blocks, "blocks", "Blocks"),
        (Self::Sources, "sources", "Sources"),
        (Self::Dns, "dns", "DNS"),
        (Self::Certificates, "certificates", "Certificates"),
        (Self::Members, "members", "Members"),
        (Self::Audit, "audit", "Audit"),
    ];

    /// The page at a path.
    pub(crate) fn read(path: &str) -> Option<Self> {
        let mut all = Self::ALL.into_iter();
        all.find(|(_, known, _)| *known == path)
            .map(|(tab, ..)| tab)
    }
}

/// The parts of a page that are sent anew when they change, by the ids of their elements.
#[derive(Debug, Default)]
pub(crate) struct Parts(pub(crate) BTreeMap<String, String>);

impl Parts {
    /// Keeps `part`, an element whose id is `id`, and gives it back.
    pub(crate) fn live(&mut self, id: &str, part: Markup) -> Markup {
        self.0.insert(id.to_owned(), inert(&part.0));
        part
    }
}

/// A page without its head.
pub(crate) struct Page {
    pub(crate) title: String,
    pub(crate) body: Markup,
    pub(crate) parts: Parts,
}

/// What a page is made of.
pub(crate) struct View<'a> {
    pub(crate) session: &'a Session,
    pub(crate) seen: &'a Seen,
    pub(crate) query: &'a Fields,
}

impl View<'_> {
    /// Whether to show buttons for `role`.
    pub(crate) fn may(&self, role: Role) -> bool {
        self.session.person.role >= role
    }
}

impl Session {
    /// The page `tab` as it is now. Where no agent answers, it says so.
    pub(crate) async fn page(&self, tab: Tab, query: &Fields) -> Result<Page, Refused> {
        let seen = self.fleet.seen().await?;
        let view = View {
            session: self,
            seen: &seen,
            query,
        };
        let mut parts = Parts::default();
        let (title, content) = match tab {
            Tab::Fleet => pages::fleet::page(&view, &mut parts).await?,
            Tab::Backends => pages::backends::page(&view, &mut parts).await?,
            Tab::Spec => pages::spec::page(&view, &mut parts).await?,
            Tab::Blocks => pages::blocks::page(&view, &mut parts).await?,
            Tab::Sources => pages::sources::page(&view, &mut parts).await?,
            Tab::Dns => pages::dns::page(&view, &mut parts).await?,
            Tab::Certificates => pages::certificates::page(&view, &mut parts).await?,
            Tab::Members => pages::members::page(&view, &mut parts).await,
            Tab::Audit => pages::audit::page(&view, &mut parts).await?,
        };
        Ok(self.assemble(&view, parts, &title, &content))
    }

    /// Puts what all pages have around `content`.
    pub(crate) fn assemble(
        &self,
        view: &View<'_>,
        mut parts: Parts,
        title: &str,
        content: &Markup,
    ) -> Page {
        let done = view.query.text("done").parse().ok();
        let notice = done.and_then(|id| self.notices.get(id));
        let critical = critical(view.seen);
        let mark = if critical > 0 {
            format!("▼{critical} ")
        } else {
            String::new()
        };
        let status = &view.seen.status;
        let time = status.at.as_ref().map(|at| at.seconds);
        let time = time.and_then(|at| jiff::Timestamp::from_second(at).ok());
        let time = time.unwrap_or_default().strftime("%H:%M:%S").to_string();
        parts.live(
            "seen",
            html! {
                p.seen #seen { "reported by " (status.node_id) " at " (time) " UTC" }
            },
        );
        let body = html! {
            @if let Some(notice) = notice { (parts.live("notice", notice::shown(&notice, view.seen))) }
            (content)
        };
        Page {
            title: format!("{mark}{title} · {} · hafleet", status.fleet),
            body,
            parts,
        }
    }
}

/// How many problems clients notice.
fn critical(seen: &Seen) -> usize {
    let problems = seen.status.problems.iter();
    problems
        .filter(|problem| problem.level() == Level::Critical)
        .count()
}

/// What pages say in place of what they cannot show.
pub(crate) fn unanswered(refused: &Refused) -> String {
    format!("Unavailable: {}", refused.words)
}

/// The whole page, or why there is none.
pub(crate) fn frame(visit: &Visit, tab: Tab, page: Result<Page, Refused>) -> String {
    let (title, body, parts, away) = match page {
        Ok(page) => (page.title, page.body, page.parts, None),
        Err(refused) => (
            "Unavailable · hafleet".to_owned(),
            html! {},
            Parts::default(),
            Some(unanswered(&refused)),
        ),
    };
    let Person { fleet, name, role } = &visit.session.person;
    let seen = parts.0.get("seen").cloned().map(maud::PreEscaped);
    let body = html! {
        a.skip href="#main" { "Skip to content" }
        header.top {
            a.fleet href="fleet" { (fleet) " " small { "hafleet" } }
            nav aria-label="Pages" {
                @for (known, path, word) in Tab::ALL {
                    a href=(path) aria-current=[(known == tab).then_some("page")] { (word) }
                }
            }
            @match seen { Some(seen) => (seen), None => p.seen #seen { "no data" } }
            p.who { (name) " (" (role.as_str()) ")" }
            @if visit.can_end() {
                form method="post" action="sign-out" { button.plain { "Sign out" } }
            }
        }
        main #main {
            div.notice.is-bad #away role="alert" hidden[away.is_none()] {
                p #silence hidden[away.is_some()] { (with_commands(visit.silence)) }
                p #unanswered hidden[away.is_none()] { (away.as_deref().unwrap_or_default()) }
                @if away.is_some() { a.button href="" { "Retry" } }
            }
            (body)
        }
    };
    document(&title, "", "live.js", &body)
}

/// `words`, in which commands stand in backquotes.
pub(crate) fn with_commands(words: &str) -> Markup {
    html! {
        @for (at, part) in words.split('`').enumerate() {
            @if at % 2 == 0 { (part) } @else { code.command { (part) } }
        }
    }
}

/// A document with `body`. `root` leads from its address to the style sheet and `script`.
pub(crate) fn document(title: &str, root: &str, script: &str, body: &Markup) -> String {
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width";
                title { (title) }
                link rel="stylesheet" href={ (root) "style.css" };
                script src={ (root) (script) } defer {}
            }
            body { (body) }
        }
    };
    inert(&page.0)
}

/// Escapes the control characters that maud lets through. They are harmless in a browser, but not when `curl` prints a page.
fn inert(html: &str) -> String {
    hafleet_kit::words::visible(html, &['\n', '\r', '\t']).into_owned()
}

/// Questions that the buttons of a page open. They come anew with what they speak of, but for one that is open.
pub(crate) fn dialogs<'q>(
    parts: &mut Parts,
    questions: impl IntoIterator<Item = &'q Question>,
) -> Markup {
    let dialogs = html! {
        div #questions { @for question in questions { (question.dialog()) } }
    };
    parts.live("questions", dialogs)
}

/// A question before something is done: a button that opens it, and the form in it.
pub(crate) struct Question {
    /// The id of its element.
    pub(crate) id: String,
    /// What the button says. The one that does it says the same.
    pub(crate) word: String,
    /// Which of the actions.
    pub(crate) action: &'static str,
    /// What goes with it.
    pub(crate) fields: Vec<(&'static str, String)>,
    /// What will come of it.
    pub(crate) effect: Markup,
    /// Whether it can be for a while.
    pub(crate) lasts: bool,
}

impl Question {
    pub(crate) fn button(&self) -> Markup {
        html! { button.plain type="button" popovertarget=(self.id) { (self.word) "…" } }
    }

    pub(crate) fn dialog(&self) -> Markup {
        let title = format!("{}-title", self.id);
        html! {
            dialog.ask id=(self.id) popover aria-labelledby=(title) {
                form method="post" action={ "do/" (self.action) } {
                    h2 id=(title) { (self.word) }
                    p { (self.effect) }
                    @for (name, value) in &self.fields { input type="hidden" name=(name) value=(value); }
                    @if self.lasts { (lasting()) }
                    label { "Comment " input name="comment" placeholder="Reason (visible to other users)" autofocus; }
                    p.steps {
                        button.do { (self.word) }
                        " "
                        button type="button" popovertarget=(self.id) popovertargetaction="hide" { "Cancel" }
                    }
                }
            }
        }
    }
}

/// For how long something is.
pub(crate) fn lasting() -> Markup {
    html! {
        label { "Duration "
            select name="for" {
                option value="" { "indefinite" }
                option value="600" { "10 minutes" }
                option value="3600" { "1 hour" }
                option value="86400" { "1 day" }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escape_sequences_do_not_reach_the_html() {
        let comment = html! { p id="comment" { "\u{1b}[2Jhello" } };
        let mut parts = Parts::default();
        let page = document("title", "", "", &parts.live("comment", comment));
        for html in [&page, &parts.0["comment"]] {
            assert!(html.contains("\\u001b[2Jhello"), "{html:?}");
        }
    }
}
