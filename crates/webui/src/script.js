"use strict";
// Looks every second or two at what is new, and changes only what is different: nothing flickers, and nobody is
// disturbed who types, selects text or listens to the page.
(() => {
  const page = document.getElementById("page");
  const live = document.getElementById("live");
  const pause = document.getElementById("pause");
  let timer = 0;
  let isPaused = false;

  // Makes an element equal to a fresh one. What has an id is found again wherever it stands.
  function adopt(old, fresh) {
    if (fresh.hasAttribute("data-own")) return;
    for (const { name, value } of fresh.attributes) {
      if (old.getAttribute(name) !== value) old.setAttribute(name, value);
    }
    for (const { name } of [...old.attributes]) {
      // Whether something is open is up to the visitor.
      if (!fresh.hasAttribute(name) && name !== "open") old.removeAttribute(name);
    }
    let place = old.firstChild;
    for (const wanted of [...fresh.childNodes]) {
      const known = wanted.id ? [...old.children].find((it) => it.id === wanted.id) : place;
      if (!known || known.nodeName !== wanted.nodeName || known.id !== wanted.id) {
        old.insertBefore(document.importNode(wanted, true), place);
        continue;
      }
      if (known === place) place = place.nextSibling;
      else old.insertBefore(known, place);
      if (wanted.nodeType === Node.ELEMENT_NODE) adopt(known, wanted);
      else if (known.data !== wanted.data) known.data = wanted.data;
    }
    while (place) {
      const next = place.nextSibling;
      place.remove();
      place = next;
    }
  }

  function say(text) {
    if (live.textContent !== text) live.textContent = text;
  }

  function look() {
    clearTimeout(timer);
    const asked = location.search;
    const request = new XMLHttpRequest();
    // The name and password of whoever has logged in do not belong in it.
    request.open("GET", location.origin + location.pathname + "live" + asked);
    // The browser makes a document of it, in which no script runs.
    request.responseType = "document";
    request.timeout = 10000;
    request.onloadend = () => {
      // Somebody may have asked for something else meanwhile.
      if (asked !== location.search) return;
      const seen = document.getElementById("seen");
      const fresh = request.response && request.response.getElementById("page");
      // Where there is no cluster yet, the page says why, and waits for one.
      const isShown = fresh && (request.status === 200 || !seen);
      page.classList.toggle("old", !isShown);
      if (isShown) {
        adopt(page, fresh);
        document.title = request.response.title;
        say("");
      } else {
        const why = fresh ? request.response.title : "No response";
        say(why + (seen ? ": showing data from " + seen.textContent : ""));
      }
      // The browser has asked for a token and got none: once is enough.
      if (request.status !== 401) wait();
    };
    request.send();
  }

  function wait() {
    clearTimeout(timer);
    if (!isPaused && !document.hidden) timer = setTimeout(look, Number(page.dataset.every) || 2000);
  }

  function show(query) {
    history.pushState(null, "", query || "?");
    look();
  }

  if (!pause) return;
  pause.hidden = false;
  pause.addEventListener("click", () => {
    isPaused = !isPaused;
    pause.textContent = isPaused ? "Resume" : "Pause";
    if (isPaused) clearTimeout(timer);
    else look();
  });
  document.addEventListener("visibilitychange", wait);
  addEventListener("popstate", look);
  document.addEventListener("click", (event) => {
    const link = event.target.closest('a[href^="?"]');
    if (!link || event.ctrlKey || event.metaKey || event.shiftKey || event.button !== 0) return;
    event.preventDefault();
    show(link.getAttribute("href"));
  });
  document.addEventListener("submit", (event) => {
    event.preventDefault();
    show("?" + new URLSearchParams(new FormData(event.target)));
  });
  wait();
})();
