// Draws the `mermaid` blocks of a page, as GitHub does. The library is loaded only if there are any.
const blocks = document.querySelectorAll("code.language-mermaid");
if (blocks.length > 0) {
  for (const block of blocks) {
    const diagram = document.createElement("div");
    diagram.className = "mermaid";
    diagram.textContent = block.textContent;
    block.parentElement.replaceWith(diagram);
  }
  const library = document.createElement("script");
  library.src = `${path_to_root}mermaid.tiny.js`;
  library.onload = () => {
    const isDark = document.documentElement.matches(".navy, .coal, .ayu");
    mermaid.initialize({ startOnLoad: false, theme: isDark ? "dark" : "neutral" });
    mermaid.run();
  };
  document.head.append(library);
}
