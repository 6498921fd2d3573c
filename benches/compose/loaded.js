// Runs in each page before the dashboard. `loaded` gives the milliseconds from the start of the navigation until
// the page has a title and the text in the URL's fragment, no spinner, and no request that awaits its answer.
{
  const QUIET_MS = 100;
  const TIMEOUT_MS = 60_000;
  const expected = location.hash.startsWith("#text=") ? decodeURIComponent(location.hash.slice(6)) : "";

  // A watch counts only until its headers have come.
  let pending = 0;
  const plainFetch = window.fetch;
  window.fetch = (...request) => {
    pending++;
    return plainFetch(...request).finally(() => pending--);
  };

  window.loaded = new Promise((resolve, reject) => {
    let completeSince;
    const timer = setInterval(() => {
      const now = performance.now();
      const main = document.querySelector("main");
      const isShown = main?.querySelector("h1") && main.textContent.includes(expected);
      const isComplete = isShown && pending === 0 && !main.querySelector(".spinner");
      completeSince = isComplete ? (completeSince ?? now) : undefined;

      // One answer may lead to another request, so the page must stay complete for a moment.
      const hasSettled = isComplete && now - completeSince >= QUIET_MS;
      if (!hasSettled && now < TIMEOUT_MS) return;
      clearInterval(timer);

      if (hasSettled && !main.querySelector(".notice[role=alert]")) resolve(completeSince);
      else reject(new Error(`${pending} requests are pending, and the page has: ${main?.innerText.slice(0, 400)}`));
    }, 10);
  });
}
