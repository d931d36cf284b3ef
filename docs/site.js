// The theme scrolls the current entry to the top of the sidebar, which hides the search box.
// Scroll only if that entry is out of sight.
{
  const navigation = SphinxRtdTheme.Navigation;
  const reset = navigation.reset;
  navigation.reset = function () {
    const sidebar = document.querySelector(".wy-side-scroll");
    const top = sidebar.scrollTop;
    reset.call(this);
    sidebar.scrollTop = top;
    const entry = [...sidebar.querySelectorAll("a.current")].pop()?.getBoundingClientRect();
    if (entry && (entry.top < 0 || entry.bottom > sidebar.clientHeight)) {
      sidebar.scrollTop += entry.top - sidebar.clientHeight / 2;
    }
  };
}
