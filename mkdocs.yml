site_name: StreamBus
site_dir: build/site
strict: true
use_directory_urls: false
theme:
  name: readthedocs
  highlightjs: false
  sticky_navigation: false  # or the menu scrolls with the page
extra_css: [site.css]
extra_javascript: [site.js]
hooks:
  - tools/site_hooks.py  # builds `nav` from docs/README.md
  - tools/reference.py
plugins:
  - search:
      separator: '[\s\-.]+'
  - mkdocstrings:
      handlers:
        python:
          paths: [packages/*/src]
          options:
            filters: public
            heading_level: 1
            inherited_members: true  # private base classes have no page
            merge_init_into_class: true
            docstring_section_style: list
            docstring_options:
              warn_missing_types: false
              returns_multiple_items: false
              returns_named_value: false
            show_if_no_docstring: true
            show_root_heading: true
            show_signature_annotations: true
            show_source: false
