// Runs on the sign-in and error pages. Redirects a bookmarked URL to this browser's existing session, if it has one.
"use strict";

{
  const redirect = (sessionPrefix) => {
    const page = location.pathname.split("/").pop();
    location.replace(sessionPrefix + (/^[a-z]+$/.test(page) ? page : "fleet") + location.search);
  };
  const sessionPrefix = localStorage.getItem("hafleet");
  if (sessionPrefix && !location.pathname.startsWith(sessionPrefix)) redirect(sessionPrefix);
  else {
    localStorage.removeItem("hafleet");
    // Signing in from another window also restores this one.
    addEventListener("storage", ({ key, newValue }) => {
      if (key === "hafleet" && newValue) redirect(newValue);
    });
  }
}
