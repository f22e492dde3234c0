weights, names, scale = None, [], 0


def load():
    global weights
    weights = "loaded"
    names.append("a")
