"""How bytes reach another machine: directly, through a proxy or inside WebSocket, on one connection or many."""
