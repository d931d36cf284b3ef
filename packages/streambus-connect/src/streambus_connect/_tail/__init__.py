"""The ``tail`` source: ``tracker`` follows files through rotation, and ``file`` reads lines."""
