"""How many tokens have their logits at a time. Only shapes decide, so it is the same on every worker."""

LOGITS_MIN = 1 << 22  # of a chunk; fewer would save little memory, and take many launches
# Each chunk reads and writes the float32 sum of the head's gradient. On an H100, 900 tokens' product hides that.
TOKENS_MAX = 2048
ALIGNED = 64  # tokens


def chunk_tokens(tokens: int, width: int, vocabulary: int) -> int:
    """Return the tokens in each chunk of a micro-batch but the last, which may have fewer."""
    most = max(min(2 * width, TOKENS_MAX), LOGITS_MIN // vocabulary)
    if tokens <= most:
        return tokens
    chunks = -(-tokens // most)
    return min(tokens, -(-tokens // (chunks * ALIGNED)) * ALIGNED)
