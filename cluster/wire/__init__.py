"""How clients write ids, timestamps and filters, in requests and in stored bulk actions."""
